// SPDX-License-Identifier: Apache-2.0
#pragma once

#include <cstdint>
#include <string_view>

#include <scape/config.hpp>
#include <scape/update_rule.hpp>

namespace scape {

//! AdamW (arXiv 1711.05101), tau steps at once, with both moments from the reduced buffer alone:
//!
//!     g = u / ((1 - beta1) tau)                       the mean gradient of these steps
//!     s = (g - m c1)^2 (1 + beta1^tau) / 2            an estimate of the variance of g
//!     v = beta2^tau v + (1 - beta2^tau) (g^2 + (tau - 1) s), but at least min(beta2, 1/2) v
//!     m = beta1^tau m + (1 - beta1^tau) g
//!     w -= lr tau [ n / (sqrt(v c2) + eps) + wd w ]
//!     n = m c1 if tau = 1, else (5 m c1 + 3 g) / 8: Nesterov's momentum, see adams
//!
//! Averaging over tau steps keeps a gradient's signal but divides its variance by tau; (tau - 1) s
//! restores it. With tau = 1 this is AdamW. docs/update.md has the derivation.
//! With damping, both moments fade slowly in all of the tau steps but one, and n is always
//! Nesterov's, since a delay makes every value stale. Early in a run, m takes in g at least as a
//! plain mean would, or the momentum would build up slowly.
//! A v of -0 was lost with its rank, and restarts as if all earlier gradients had been like this
//! one.
struct adamw {
  static constexpr std::string_view name = "adamw";
  static constexpr bool keeps_second_moment = true;
  static constexpr bool scores_before_send = false;
  static constexpr bool bounds_staleness = true;

  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE static void update(rule_scalars const& c,
                                                           group_arguments const& group, float u,
                                                           float tau, float& m, float& v,
                                                           float& w) noexcept {
    auto const g = u * c.inverse_one_minus_beta1 / tau;
    auto const faded = c.first_decay.after(tau), dense = c.second_decay.after(tau);
    auto const share = select(tau * c.least_weight < 1, tau * c.least_weight, 1);
    auto const first = select(faded < share, share, faded);
    auto const most = detail::fmadd(tau - 1, c.idle_weight, 1 - c.beta2);
    auto const second = select(dense < most, dense, most);
    auto const deviation = detail::fmadd(-m, c.first_correction, g);
    auto const weight = (tau - 1) * detail::fmadd(-0.5F, first, 1.0F);
    auto const square = detail::fmadd(weight * deviation, deviation, g * g);
    auto const seed = square / (c.second_correction * c.second_correction);
    v = select(detail::bit_cast<std::uint32_t>(v) == 0x8000'0000U, seed, v);
    auto const least = select(c.beta2 < 0.5F, c.beta2, 0.5F) * v;
    v = detail::fmadd(1 - second, v, second * square);
    v = select(v < least, least, v);        // after a long wait, v would rest on one sample
    v = select(v < 0x1p126F, v, 0x1p126F);  // an infinite one would hold the weight for ever
    m = detail::fmadd(1 - first, m, first * g);
    auto const mean = m * c.first_correction;
    auto const fresh = select(c.damped, 0, 1);  // the tau, if any, without Nesterov's momentum
    auto const scaled = 4 * (1 - c.beta1);  // the look-ahead at tau = 1 falls as Nesterov's does
    auto const ahead =
        select(tau == 1, select(scaled < look_ahead, scaled, look_ahead), look_ahead);
    auto const next = select(tau == fresh, mean, detail::fmadd(1 - ahead, mean, ahead * g));
    auto const step = next / detail::fmadd(square_root(v), c.second_correction, c.epsilon);
    w = detail::fmadd(-group.lr * tau, step, group.decayed(w, tau));
  }
  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE static float score(rule_scalars const&, float m, float e,
                                                           float age) noexcept {
    return detail::fmadd(momentum_weight, m, e) * (1 + age);
  }

 private:
  // Both are tuned with bench/convergence; docs/update.md has the trade-offs.
  static constexpr float look_ahead = 0.375F;
  static constexpr float momentum_weight = 0.75F;
};

}  // namespace scape
