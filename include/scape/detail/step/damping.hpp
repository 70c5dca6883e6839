// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What options.damping adds to a step, besides the damped gradient of accumulate.hpp.
//!
//! Bases that step t refreshes travel beside its mask. They come into use in step t + 1, between
//! its gradient and its changes, which is the first point that a delayed step has without a wait.

#include <cstdint>

#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

//! Before the all-gather of the mask. With buckets, a skipped step has observed its gradients
//! already, and they must not shape a basis.
template <communicator C>
void send_bases(caller op, typename C::context_type const& ctx, optimizer_state<C>& s) {
  if (!s.damping) return;
  if (s.intake && s.damping->observes(s.call()))
    s.damping->forget_if(op, ctx, &s.arrays.state->skipped);
  if (s.damping->refreshes(s.call()))
    s.damping->refresh(s.who(op.operation), ctx, *s.comm, alarm_of(s.arrays.state));
}

//! Once the step has all its gradients and its mask.
template <communicator C>
void adopt_bases(caller op, typename C::context_type const& ctx, optimizer_state<C>& s) {
  if (s.damping && s.damping->refreshes(s.call() - 1))
    s.damping->adopt(op, ctx, &s.arrays.state->broken);
}

//! Damps what reaches a bucket's weights between begin() and end(), and applies the matrices'
//! weight decay. Buckets come in ascending order, since a row or a transposed matrix may lie in
//! several. Its rounding errors are kept for the last of them.
template <communicator C, class Weights>
struct damped_change {
  caller op;
  typename C::context_type ctx;
  optimizer_state<C> const& s;
  Weights weights;    //!< as runs_of() gives them
  std::int64_t step;  //!< that has made the changes
  bool const* skip;

  void begin(bucket<C> const& b) const { run(b, row_mode::project); }
  void end(bucket<C> const& b) const { run(b, row_mode::in_place); }

 private:
  void run(bucket<C> const& b, row_mode mode) const {
    if (!s.damping) return;
    weight_rest rest{s.arrays.owned(b.owned_begin).rest};
    if (rest.values != nullptr) {
      rest.elements = {b.begin + b.layout->begin(s.rank()),
                       b.begin + b.layout->begin(s.rank() + 1)};
    }
    s.damping->around_change(op, ctx, {.mode = mode, .skip = skip, .step = step, .is_update = true},
                             weights, {b.begin, b.end()}, b.model_begin - b.begin, rest);
  }
};

}  // namespace scape::detail
