// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The two norms of a step with the work next to them, which cuda/norm.cuh fuses into one kernel
//! each. These are the host's overloads.

#include <cstdint>

#include <scape/detail/base/backend.hpp>
#include <scape/detail/host/norm.hpp>
#include <scape/detail/update/step_state.hpp>

namespace scape::detail {

//! Writes the gradient's squared norm to bound.square, then calls `bound` unless its state is null.
template <class Gradient>
void own_norm(caller who, host_context const& ctx, layout const& layout, mask_word const* trained,
              Gradient const* gradient, step_state const*, bound_gradient const& bound) {
  squared_norm(who, ctx, layout, trained, gradient, bound.square);
  if (bound.state != nullptr) bound();
}

//! Runs measure() unless `square` is null. Returns step_plan::sums, which a backend may keep in
//! `scratch`. Needs step_plan::prefix.
inline float const* sum_and_measure(caller who, host_context const& ctx, step_plan const& plan,
                                    received_messages const& received, std::uint16_t const* age,
                                    double* square, arena& scratch) {
  if (square != nullptr) measure(who, with_scratch(ctx, scratch), plan, received, age, square);
  return nullptr;
}

}  // namespace scape::detail
