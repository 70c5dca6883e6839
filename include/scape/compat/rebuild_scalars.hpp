// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The update of one coordinate as 0.2a defines it, with all its scalars given by value.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <cmath>

#include <scape/compat/fields.hpp>

namespace scape::detail {

SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE float age_scale(age_scaling scaling, float tau) noexcept {
  if (scaling == age_scaling::none) return 1.0F;
  return scaling == age_scaling::sqrt ? std::sqrt(tau) : tau;
}

//! `sum` is the reduced value of a coordinate sent after `tau` >= 1 steps.
//!
//!     u = sum / P                      mean of what the ranks sent
//!     m' = beta1 m + u                 the new first moment
//!     g = u / (1 - beta1) / s_v        mean gradient, on the scale of one step
//!     v' = Rule(m, v, g)
//!     w' = w - lr [ s_w m' c1 / (sqrt(v' c2) + eps) + wd w ]
template <class Rule>
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE void rebuild_element(rebuild_scalars const& c, float sum,
                                                           float tau, float& m, float& v,
                                                           float& w) noexcept {
  auto const clamped = tau < c.tau_max ? tau : c.tau_max;
  auto const u = sum * c.mean;
  auto const g = u * c.inverse_one_minus_beta1 / age_scale(c.moment_scaling, clamped);
  auto const second = Rule::second_moment(c.beta2, c.one_minus_beta2, m, v, g);
  m = fmadd(c.beta1, m, u);
  v = second;
  auto const normalised = age_scale(c.step_scaling, clamped) * (m * c.first_correction) /
                          (std::sqrt(second * c.second_correction) + c.epsilon);
  w = fmadd(-c.learning_rate, fmadd(c.weight_decay, w, normalised), w);
}

}  // namespace scape::detail
