// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The last phase of a step's update: every rank adds all owners' changes to its weights.

#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/detail/optimizer/state.hpp>
#include <scape/detail/step/damping.hpp>

namespace scape::detail {

//! The only place where gathered changes reach the weights: adds those of buckets [first, last),
//! and all-gathers their weights within the node. `weights` is at the model's first. It omits this
//! rank's shard if the update pass has written that, while it had the weights in registers.
//! For `runs` and `step` see damped_change.
template <class Codes, communicator C, class Topology, class Weights>
void apply_changes(caller op, typename C::context_type const& ctx, optimizer_state<C> const& s,
                   Topology& topology, std::size_t first, std::size_t last, Weights const& weights,
                   Weights const& runs, std::int64_t step) {
  damped_change<C, Weights> const damped{op, ctx, s, runs, step, &s.arrays.state->skipped};
  for (auto const& b : std::span(s.buckets).subspan(first, last - first)) {
    auto messages = b.flight.changes;
    messages.omit_own = b.flight.writes_weights;
    if (s.ranks() == 1 && messages.omit_own) continue;
    damped.begin(b);
    unpack<Codes>(op, b.beside_messages(ctx), b.flight.shards.unless(&s.arrays.state->skipped),
                  messages,
                  apply_to<Weights>{weights + b.model_begin, s.options().format == wire::float32});
    damped.end(b);
  }
  for (auto b = first; b < last; ++b) topology.all_gather(op, ctx, b, weights);
}

//! Collective. Adds the changes that a loaded checkpoint had in flight, which come by index.
template <communicator C, class Weights>
SCAPE_COLD void apply_loaded_changes(caller op, typename C::context_type const& ctx,
                                     optimizer_state<C>& s, Weights const& weights,
                                     Weights const& runs) {
  if (s.loaded.flight.kind == stored_flight::none) return;
  damped_change<C, Weights> const damped{op, ctx, s, runs, s.slots.calls() - 1, nullptr};
  auto const changed = std::span(s.buckets).first(
      s.loaded.flight.kind == stored_flight::sums ? 0 : s.buckets.size());
  for (auto const& b : changed) damped.begin(b);
  apply_to<Weights> const sink{weights, s.loaded.flight.kind == stored_flight::weights};
  while (s.loaded.flight.kind != stored_flight::none) {
    auto const piece = s.loaded.next_changes(op, ctx, s);
    optimizer_state<C>::runtime::for_each_index(op, ctx, std::ssize(piece),
                                                apply_indexed<Weights>{piece.data(), sink});
    optimizer_state<C>::runtime::finish(op, ctx);  // the host may overwrite the piece next
  }
  for (auto const& b : changed) damped.end(b);
}

}  // namespace scape::detail
