// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Compares the ranks before a step: always before the first, and with options.check_agreement
//! before each.

#include <algorithm>
#include <cstddef>
#include <span>

#include <scape/agreement.hpp>
#include <scape/detail/optimizer/same_start.hpp>
#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

//! options.check_agreement, on the host.
template <communicator C>
SCAPE_COLD void expect_same_step(caller op, host_context const& ctx, optimizer_state<C>& s,
                                 std::span<std::byte const> weights) {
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
  if (!s.slots.started()) own.weights = scape::hash_of(weights);
  scape::expect_agreement(ctx, *s.comm, own);
}

template <communicator C>
SCAPE_COLD void expect_same_first_step(caller op, typename C::context_type const& ctx,
                                       optimizer_state<C>& s, std::span<std::byte const> weights) {
  using context_type = typename C::context_type;
  runtime<context_type>::synchronize(op, ctx, *s.comm);
  auto const own = start_record_of(op, s.layout, s.config, s.arguments.staged(), s.slots.calls(),
                                   s.loaded.masks_hash, hash_of<context_type>(op, weights));
  expect_same_start(op, ctx, *s.comm, own, std::as_writable_bytes(s.arrays.exchanged));
}

//! Collective. Throws argument_error on every rank if two differ.
template <communicator C>
void expect_ranks_alike(caller op, typename C::context_type const& ctx, optimizer_state<C>& s,
                        std::span<std::byte const> weights) {
  if constexpr (optimizer_state<C>::on_host) {
    if (s.config.options.check_agreement) expect_same_step(op, ctx, s, weights);
  }
  if (!s.slots.started()) expect_same_first_step(op, ctx, s, weights);
}

}  // namespace scape::detail
