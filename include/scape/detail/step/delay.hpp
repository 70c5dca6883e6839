// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The two ends of a delayed step that touch the trainer's weights: the copy that its update reads,
//! and, one call later, the delivery of its changes.

#include <cstddef>
#include <cstdint>

#include <scape/detail/optimizer/report.hpp>
#include <scape/detail/optimizer/state.hpp>
#include <scape/detail/step/update.hpp>

namespace scape::detail {

//! Once the step's mask is indexed: copies the arguments, this rank's verdict on its gradient, and
//! the selected weights of its shard. `weights` is a pointer or a tensor_view.
template <communicator C, class Weights>
void copy_for_update(caller op, typename C::context_type const& ctx, optimizer_state<C>& s,
                     Weights const& weights) {
  using runtime = typename optimizer_state<C>::runtime;
  auto& delay = *s.delay;
  delay.begin(op, s.buckets, s.call());
  runtime::enqueue_copy(op, ctx, delay.arguments.data(), s.arguments.stored().data(),
                        delay.arguments.size_bytes());
  runtime::run(op, ctx,
               hand_over_step{s.arrays.state, delay.front, s.intake ? s.intake->scalars : nullptr});
  if (s.intake) delay.blocks = delay.memory.template take<std::byte>(s.ranks() * s.joint_block());
  if (!delay.has_copies) return;
  for (auto& b : s.buckets) {
    auto const shard = b.flight.shards.only(s.rank());
    auto* const copy = delay.memory.template take<pointee<Weights>>(shard.count(0)).data();
    gather_selected(op, ctx, shard, weights + (b.model_begin + b.layout->begin(s.rank())), copy);
    b.flight.old_weights = copy;
  }
}

//! Collective. Delivers what a loaded checkpoint had in flight.
template <communicator C, class Weights>
SCAPE_COLD void deliver_loaded(caller op, typename C::context_type const& ctx,
                               optimizer_state<C>& s, Weights const& weights) {
  apply_to<Weights> const sink{weights, s.loaded.flight.kind == stored_flight::weights};
  while (s.loaded.flight.kind != stored_flight::none) {
    auto const piece = s.loaded.next_changes(op, ctx, s);
    optimizer_state<C>::runtime::for_each_index(op, ctx, std::ssize(piece),
                                                apply_indexed<Weights>{piece.data(), sink});
  }
}

//! Applies the changes of the step in flight, which has ended, and makes it the one that reports
//! describe.
template <class Policy, communicator C, class Weights>
void deliver_changes(caller op, typename C::context_type const& ctx, optimizer_state<C>& s,
                     Weights const& weights) {
  s.report = s.delay->report;
  {
    phase<typename C::context_type> const applying("scape::deliver",
                                                   s.report.milliseconds.all_gather);
    for (auto const& b : s.buckets) apply_changes<typename Policy::codes>(op, ctx, s, b, weights);
  }
  s.end_flight();
  s.delay->saved = {};
  report_outcome<Policy>(op, ctx, s, s.slots.calls());
}

}  // namespace scape::detail
