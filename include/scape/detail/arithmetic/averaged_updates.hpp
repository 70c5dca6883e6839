// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The owner's rule for spans with span_input::update, for host and CUDA.

#include <scape/config.hpp>
#include <scape/update_rule.hpp>

namespace scape::detail {

//! An update enters the residual multiplied by this and by 1 - beta1. An optimizer's update is
//! about 1, and so becomes about as large as a gradient. That matters where the two share a
//! quantization block, whose scale follows its largest value.
inline constexpr float update_scale = 0x1p-10F;

//! Subtracts the ranks' mean update of tau steps from the weight. It has the arguments of a rule,
//! and takes the place of `Rule`, whose score still selects the coordinates. For that score, m
//! keeps the last mean update per step, in the residual's units.
template <class Rule>
struct averaged_updates {
  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE static void update(rule_scalars const& c,
                                                           group_arguments const& group, float u,
                                                           float tau, float& m, float& /*v*/,
                                                           float& w) noexcept {
    if constexpr (requires { Rule::sanitized(u); }) u = Rule::sanitized(u);
    // A binding counts no step for a tensor without a gradient, so tau can be 0.
    m = u / select(tau == 0, 1, tau);
    w = fmadd(-group.lr * (1 / update_scale), u * c.inverse_one_minus_beta1, group.decayed(w, tau));
  }
};

}  // namespace scape::detail
