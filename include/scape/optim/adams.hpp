// SPDX-License-Identifier: Apache-2.0
#pragma once

#include <string_view>

#include <scape/config.hpp>
#include <scape/update_rule.hpp>

namespace scape {

//! AdamS (arXiv 2505.16363): the second moment is made from the first one, so none is kept.
//!
//!     v = beta2 m^2 + (1 - beta2) g^2         g = u / ((1 - beta1) tau^(1/4)), tau at most 36 here
//!     m = beta1 m + u
//!     w -= lr [ sqrt(tau) n / (sqrt(v c2) + eps) + tau wd w ]
//!     n = m c1 if tau = 1, else beta1 m c1 + u
//!
//! The sum of tau gradients that are mostly noise is sqrt(tau) times as large as one, and so far
//! should the weight move: with v on the scale of that sum a step is as long as a dense one, and
//! sqrt(tau) makes it cover the distance. So the dense learning rate carries over. Somewhat longer
//! steps train better, hence the fourth root. In the dense run a gradient moves the weight in the
//! steps after it too, by way of m. A weight that is sent now and then would wait for that, hence
//! Nesterov's momentum n. Derived here and checked by experiment: docs/results/convergence.md.
struct adams {
  static constexpr std::string_view name = "adams";
  static constexpr bool keeps_second_moment = false;
  static constexpr bool scores_before_send = false;
  static constexpr bool bounds_staleness = true;

  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE static void update(rule_scalars const& c,
                                                           group_arguments const& group, float u,
                                                           float tau, float& m, float& /*v*/,
                                                           float& w) noexcept {
    auto const root = square_root(tau);
    auto const g = u * (c.inverse_one_minus_beta1 / square_root(select(root < 6, root, 6)));
    auto const v = detail::fmadd(c.beta2 * m, m, ((1 - c.beta2) * g) * g);
    m = detail::fmadd(c.beta1, m, u);
    auto const mean = m * c.first_correction;
    auto const next = select(tau == 1, mean, detail::fmadd(c.beta1, mean, u));
    auto const step = root * next / detail::fmadd(square_root(v), c.second_correction, c.epsilon);
    w = detail::fmadd(-group.lr, step, group.decayed(w, tau));
  }
  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE static float score(rule_scalars const&, float m, float e,
                                                           float age) noexcept {
    return (m + e) * (1 + age);
  }
};

}  // namespace scape
