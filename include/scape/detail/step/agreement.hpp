// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Compares the ranks before a step: always before the first, and with options.check_agreement
//! before each. And the first step after a load, which learns the weights.

#include <algorithm>
#include <cstdint>
#include <span>
#include <utility>

#include <scape/agreement.hpp>
#include <scape/detail/checkpoint/master_weights.hpp>
#include <scape/detail/optimizer/same_start.hpp>
#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

//! options.check_agreement, on the host.
template <communicator C>
SCAPE_COLD void expect_same_step(caller op, host_context const& ctx, optimizer_state<C>& s,
                                 std::uint64_t weights_hash) {
  auto const call = s.slots.calls();
  auto& b = s.buckets[0];
  b.densities.plan(call, b.plan);
  agreement own{.operation = op.operation,
                .element = wire_name(s.config.options.format),
                .n = s.layout.size(),
                .shards = s.layout.shards(),
                .k = b.plan.total(),
                .step = call,
                .layout = s.layout.fingerprint()};
  s.synchronize(ctx);  // marks the optimizer as failed if a mask is lost
  if (call >= std::max(s.config.options.lag, 1))
    own.mask = scape::hash_of(s.masks.ring().wait(ctx, call));
  own.weights = weights_hash;
  scape::expect_agreement(ctx, *s.comm, own);
}

//! Collective. `gradient_type` tells types of different size or range apart, where they travel.
template <communicator C, class Topology>
SCAPE_COLD void expect_same_first_step(caller op, typename C::context_type const& ctx,
                                       optimizer_state<C>& s, Topology& topology,
                                       std::span<group_arguments const> groups,
                                       std::uint64_t weights_hash, int gradient_type = 0) {
  auto own = start_record_of(op, s.model(), s.config, groups, s.slots.calls(), s.loaded.masks_hash,
                             weights_hash);
  own.id = fresh_id();
  topology.expect_alike(op, ctx, own, gradient_type);
  auto const id = expect_same_start(s.who(op.operation), ctx, *s.comm, own,
                                    std::as_writable_bytes(s.arrays.exchanged));
  if (s.origin.run == 0) s.origin = lineage{id, 0, id};
}

//! Waits for the context's work. The same for a flat vector and for a table of all its tensors.
template <communicator C, class Weights>
SCAPE_COLD std::uint64_t hash_of_weights(caller op, typename C::context_type const& ctx,
                                         optimizer_state<C>& s, Weights const& weights) {
  using context_type = typename C::context_type;
  runtime<context_type>::synchronize(op, ctx, *s.comm);
  xxh64 hash;
  for_each_run(runs_of(weights), std::ssize(weights), [&](std::int64_t, auto* run, std::int64_t n) {
    if (run == nullptr) return;
    add_to_hash<context_type>(op, hash, std::as_bytes(std::span(run, at(n))));
  });
  return hash.value();
}

//! Collective, before step() with a gradient of T. Throws argument_error on every rank if two
//! differ.
template <class T, communicator C, class Topology, class Weights>
void expect_ranks_alike(caller op, typename C::context_type const& ctx, optimizer_state<C>& s,
                        Topology& topology, Weights const& weights) {
  bool const first = !s.slots.started();
  auto const hash = first ? hash_of_weights(op, ctx, s, weights) : 0;
  if constexpr (optimizer_state<C>::on_host) {
    if (s.options().check_agreement && (Topology::is_flat || !first))
      expect_same_step(s.who(op.operation), ctx, s, hash);
  }
  if (!first) return;
  expect_same_first_step(op, ctx, s, topology, s.arguments.staged(), hash,
                         int{sizeof(T)} + (has_half_range<T> ? 1 : 0));
}

//! A file of an earlier release has the master weights, and the state keeps their difference from
//! the model's.
template <communicator C, class Weights>
void subtract_loaded_weights(caller op, optimizer_state<C>& s, Weights const& weights) {
  if (!std::exchange(s.loaded.whole_master_weights, false)) return;
  for (auto const& b : s.buckets) {
    std::span const rest(s.arrays.rest.data() + b.owned_begin, at(b.layout->shard_size(s.rank())));
    subtract_model_weights<typename C::context_type>(op, rest, runs_of(weights) + b.own_weights);
  }
}

}  // namespace scape::detail
