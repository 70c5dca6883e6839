// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What options.damping adds to a step, besides the damped gradient of accumulate.hpp.
//!
//! Bases that step t refreshes travel beside its mask. They come into use in step t + 1, between
//! its gradient and its changes, which is the first point that a delayed step has without a wait.

#include <cstdint>

#include <scape/detail/optimizer/state.hpp>
#include <scape/detail/primitives/damped_change.hpp>

namespace scape::detail {

//! Before the all-gather of the mask. With buckets, a skipped step has observed its gradients
//! already, and they must not shape a basis.
template <communicator C>
void send_bases(caller op, typename C::context_type const& ctx, optimizer_state<C>& s) {
  if (!s.damping) return;
  if (s.intake && s.damping->observes(s.call()))
    s.damping->forget_if(op, ctx, &s.arrays.state->skipped);
  if (auto const turn = s.damping->plan().turn_at(s.call()))
    s.damping->refresh(s.who(op.operation), ctx, *s.comm, alarm_of(s.arrays.state), *turn);
}

//! Once the step has all its gradients and its mask.
template <communicator C>
void adopt_bases(caller op, typename C::context_type const& ctx, optimizer_state<C>& s) {
  if (s.damping && s.damping->refreshes(s.call() - 1))
    s.damping->adopt(op, ctx, &s.arrays.state->broken);
}

//! The update that `step` has made to a bucket's weights, which are as runs_of() gives them.
template <communicator C, class Weights>
[[nodiscard]] damped_change<C, Weights> change_of(caller op, typename C::context_type const& ctx,
                                                  optimizer_state<C> const& s, bucket<C> const& b,
                                                  Weights const& weights, std::int64_t step,
                                                  bool const* skip) {
  weight_rest rest{s.arrays.owned(b.owned_begin).rest};
  if (rest.values != nullptr)
    rest.elements = {b.begin + b.layout->begin(s.rank()), b.begin + b.layout->begin(s.rank() + 1)};
  row_pass const pass{
      .mode = row_mode::in_place, .skip = skip, .step = step, .is_update = true, .has_gains = true};
  return {op, ctx, *s.damping, pass, weights, {b.begin, b.end()}, b.model_begin - b.begin, rest};
}

}  // namespace scape::detail
