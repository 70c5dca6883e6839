// SPDX-License-Identifier: Apache-2.0
#pragma once

#include <string_view>

#include <scape/config.hpp>
#include <scape/update_rule.hpp>

namespace scape {

//! AdamS as the authors of SCAPE (arXiv 2607.01678) have it in their code, to be compared with:
//!
//!     b = beta1 m + u;   g = u / (1 - beta1) and v = beta2 m^2 + (1 - beta2) g^2   where tau = 1,
//!                        g = b / (1 - beta1) and v = (1 - beta2) g^2               elsewhere
//!     m = b;   w -= lr [ m c1 / (sqrt(v c2) + eps) + tau wd w ]
//!
//! They choose the top k of every tensor (topk_scope::tensor), and let the density fall over the
//! whole run or its first 10 000 steps.
struct published_adams {
  static constexpr std::string_view name = "published_adams";
  static constexpr bool keeps_second_moment = false;
  static constexpr bool scores_before_send = true;

  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE static void update(rule_scalars const& c,
                                                           group_arguments const& group, float u,
                                                           float tau, float& m, float& /*v*/,
                                                           float& w) noexcept {
    auto const b = detail::fmadd(c.beta1, m, u);
    auto const g = select(tau == 1, u, b) * c.inverse_one_minus_beta1;
    auto const old = select(tau == 1, m, 0);
    auto const v = detail::fmadd(c.beta2 * old, old, ((1 - c.beta2) * g) * g);
    m = b;
    auto const step =
        (m * c.first_correction) / detail::fmadd(square_root(v), c.second_correction, c.epsilon);
    w = detail::fmadd(-group.lr, step, group.decayed(w, tau));
  }
  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE static float score(rule_scalars const& c, float m, float e,
                                                           float) noexcept {
    return detail::fmadd(c.beta1, m, e);
  }
};

}  // namespace scape
