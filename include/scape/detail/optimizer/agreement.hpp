// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Compares the ranks before a step: always before the first, and with options.check_agreement
//! before each.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/agreement.hpp>
#include <scape/detail/optimizer/same_start.hpp>
#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

//! options.check_agreement, on the host.
template <communicator C>
SCAPE_COLD void expect_same_step(caller op, host_context const& ctx, optimizer_state<C>& s,
                                 std::uint64_t weights_hash) {
  auto const call = s.slots.calls();
  agreement own{.operation = op.operation,
                .element = wire_name(s.config.options.format),
                .n = s.layout.size(),
                .shards = s.layout.shards(),
                .k = s.masks.plan_for(call).total(),
                .step = call,
                .layout = s.layout.fingerprint()};
  s.synchronize(ctx);  // marks the optimizer as failed if a mask is lost
  if (call >= std::max(s.config.options.lag, 1))
    own.mask = scape::hash_of(s.masks.ring().wait(ctx, call));
  own.weights = weights_hash;
  scape::expect_agreement(ctx, *s.comm, own);
}

template <communicator C>
SCAPE_COLD void expect_same_first_step(caller op, typename C::context_type const& ctx,
                                       optimizer_state<C>& s, std::uint64_t weights_hash) {
  auto const own = start_record_of(op, s.layout, s.config, s.arguments.staged(), s.slots.calls(),
                                   s.loaded.masks_hash, weights_hash);
  expect_same_start(op, ctx, *s.comm, own, std::as_writable_bytes(s.arrays.exchanged));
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
    add_to_hash<context_type>(op, hash, std::as_bytes(std::span(run, static_cast<std::size_t>(n))));
  });
  return hash.value();
}

//! Collective. Throws argument_error on every rank if two differ.
template <communicator C, class Weights>
void expect_ranks_alike(caller op, typename C::context_type const& ctx, optimizer_state<C>& s,
                        Weights const& weights) {
  auto const hash = s.slots.started() ? 0 : hash_of_weights(op, ctx, s, weights);
  if constexpr (optimizer_state<C>::on_host) {
    if (s.config.options.check_agreement) expect_same_step(op, ctx, s, hash);
  }
  if (!s.slots.started()) expect_same_first_step(op, ctx, s, hash);
}

}  // namespace scape::detail
