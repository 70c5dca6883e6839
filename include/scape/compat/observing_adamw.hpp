// SPDX-License-Identifier: Apache-2.0
#pragma once

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <string_view>

#include <scape/config.hpp>
#include <scape/update_rule.hpp>

namespace scape {

//! 0.2b's `adamw`, whose second moment follows the owner's local gradient. It loses
//! to dense AdamW on many ranks and on skewed data. Its checkpoints and adamw's are
//! interchangeable.
//!
//!     g = u / ((1 - beta1) tau)                       the mean gradient of these steps
//!     m = beta1^tau m + (1 - beta1^tau) g
//!     w -= lr tau [ n / (sqrt(v c2) + eps) + wd w ]
//!     n = m c1 if tau = 1, else beta1^tau m c1 + (1 - beta1^tau) g: Nesterov's momentum, see adams
//!
//! v is the running mean square of the mean gradient. Where that arrives in every step, this is
//! AdamW. Otherwise the owner has its own gradient h in each step, which has the same mean and
//! `ranks` times the variance: v is the running mean of h^2 / ranks, and of (1 - 1/ranks) (m c1)^2
//! for the rest of the mean's square. If g is more than twice as large as v and m let expect, it
//! comes from a rank that alone had one, and v gets the same share of what that adds in AdamW.
struct observing_adamw {
  static constexpr std::string_view name = "adamw";
  static constexpr bool keeps_second_moment = true;
  static constexpr bool scores_before_send = false;

  SCAPE_DEPRECATED(
      "this is the AdamW formula of 0.2b, which classes derived from adamw inherit; use or derive "
      "from single_buffer_adamw")
  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE static void update(rule_scalars const& c,
                                                           group_arguments const& group, float u,
                                                           float tau, float& m, float& v,
                                                           float& w) noexcept {
    auto const g = u * c.inverse_one_minus_beta1 / tau;
    auto const first = c.first_decay.after(tau), second = c.second_decay.after(tau);
    // With tau == 1, g is all there is.
    auto const rest = select(tau == 1, 0, 1 - c.own_share), kept = select(tau == 1, c.beta2, 1);
    auto const square = g * g, from_m = m * m,
               from_v = c.second_correction * c.second_correction * v;
    auto const expected = select(from_v > from_m, from_v, from_m);
    auto const unseen = detail::fmadd(-4.0F, expected, square);
    m = detail::fmadd(1 - first, m, first * g);
    auto const mean = m * c.first_correction;
    v = detail::fmadd(rest * second, mean * mean, running_mean(kept, v, square));
    v = detail::fmadd(rest * (1 - c.beta2) * tau * tau, select(unseen > 0, unseen, 0), v);
    v = select(v < 0x1p126F, v, 0x1p126F);  // an infinite one would hold the weight for ever
    auto const next = select(tau == 1, mean, detail::fmadd(1 - first, mean, first * g));
    auto const step = next / detail::fmadd(square_root(v), c.second_correction, c.epsilon);
    w = detail::fmadd(-group.lr * tau, step, group.decayed(w, tau));
  }
  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE static void observe(rule_scalars const& c, float h,
                                                            float& v) noexcept {
    v = running_mean(c.beta2, v, (c.own_share * h) * h);
  }
  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE static float score(rule_scalars const&, float m, float e,
                                                           float age) noexcept {
    return (m + e) * (1 + age);
  }
  //! The second moment after one dense step with gradient g, from the moments before it.
  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE static float second_moment(float beta2,
                                                                   float one_minus_beta2,
                                                                   float /*m*/, float v,
                                                                   float g) noexcept {
    return detail::fmadd(beta2, v, (one_minus_beta2 * g) * g);
  }

 private:
  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE static float running_mean(float beta, float mean,
                                                                  float square) noexcept {
    return detail::fmadd(beta, mean, (1 - beta) * square);
  }
};

}  // namespace scape
