// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The apply phase of a step: every rank adds the weight updates of all shards to its weights.

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>

#include <scape/detail/optimizer/state.hpp>
#include <scape/detail/step/damping.hpp>
#include <scape/detail/step/loaded_gains.hpp>

namespace scape::detail {

//! Applies the all-gathered weight updates of buckets [first, last), and in a hierarchy all-gathers
//! the new weights within the node. Skips this rank's shard if the update pass has already written
//! it. `weights` starts at the model's first element, `runs` is the host's view of the weights, and
//! `step` seeds damping's stochastic rounding. Buckets must be applied in ascending order.
template <communicator C, class Topology, class Weights>
SCAPE_NOINLINE void apply_changes(caller op, typename C::context_type const& ctx,
                                  optimizer_state<C> const& s, Topology& topology,
                                  std::size_t first, std::size_t last, Weights const& weights,
                                  Weights const& runs, std::int64_t step) {
  auto const* const skip = &s.arrays.state->skipped;
  for (auto const& b : std::span(s.buckets).subspan(first, last - first)) {
    auto messages = b.flight.changes;
    messages.omit_own = b.flight.writes_weights;
    if (s.damping) {
      boost_matrices(op, ctx, s, b, weights, skip);
      change_of(op, ctx, s, b, runs, step, skip).apply(b.flight.shards, messages);
    } else if (s.ranks() > 1 || !messages.omit_own) {
      unpack(op, b.beside_messages(ctx), b.flight.shards.unless(skip), messages,
             apply_to<Weights>{weights + b.model_begin, s.options().format == wire::float32});
    }
  }
  topology.meet();
  for (auto b = first; b < last; ++b)
    topology.gather_updated(op, ctx, b, weights, runs, s.binding.restarts_after_failure);
}

//! Applies the pending weight update that a loaded checkpoint of a delayed run contains, if any.
//! Collective: the ranks exchange the update as pairs of index and value.
template <communicator C, class Weights>
SCAPE_COLD void apply_loaded_changes(caller op, typename C::context_type const& ctx,
                                     optimizer_state<C>& s, Weights const& weights,
                                     Weights const& runs) {
  if (s.loaded.flight.kind == stored_flight::none) return;
  using runtime = typename optimizer_state<C>::runtime;
  auto const change = [&](bucket<C> const& b) {
    return change_of(op, ctx, s, b, runs, s.slots.calls() - 1, nullptr);
  };
  std::optional<loaded_gains<C>> gains;
  if (s.damping && s.loaded.flight.kind != stored_flight::sums) {
    for (auto const& b : s.buckets) {
      boost_matrices(op, ctx, s, b, weights, nullptr);
      change(b).begin();
    }
    runtime::synchronize(op, ctx, *s.comm);
    gains.emplace(op, s);
  }
  apply_to<Weights> const sink{weights, s.loaded.flight.kind == stored_flight::weights};
  while (s.loaded.flight.kind != stored_flight::none) {
    auto const piece = s.loaded.next_changes(op, ctx, s);
    runtime::for_each_index(op, ctx, std::ssize(piece), apply_indexed<Weights>{piece.data(), sink});
    runtime::finish(op, ctx);  // Wait, since the next iteration overwrites `piece`.
    if (gains) gains->add(piece);
  }
  if (!gains) return;
  gains->finish();
  for (auto const& b : s.buckets) change(b).end();
}

}  // namespace scape::detail
