// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Checks that all ranks agree on their settings and state: always before the first step, and with
//! options.check_agreement before every step.

#include <algorithm>
#include <cstdint>
#include <span>

#include <scape/agreement.hpp>
#include <scape/detail/optimizer/same_start.hpp>
#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

//! Implements options.check_agreement: throws unless all ranks have the same step number, layout,
//! wire format, mask and `weights_hash`. Collective, and only for the host backend.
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

//! Throws argument_error unless all ranks start with the same settings and state. Collective.
//! `gradient_type` identifies the gradient's element type, which must match in a hierarchy because
//! a node exchanges raw gradients; it is 0 with buckets.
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
                                    std::as_writable_bytes(s.arrays.exchanged),
                                    Topology::is_flat && s.binding.audits);
  if (s.origin.run == 0) s.origin = lineage{id, 0, id};
}

//! Waits for the context's work, and hashes the weights. The hash is the same whether they are
//! passed as a flat vector or as a table of all tensors.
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

//! Compares the ranks before step(), and throws argument_error on every rank if any two differ.
//! Collective. T is the gradient's element type.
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

}  // namespace scape::detail
