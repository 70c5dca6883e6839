// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Checks that all ranks agree on their settings and state: always before the first step, and with
//! options.check_agreement before every step.

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>

#include <scape/detail/optimizer/same_start.hpp>
#include <scape/detail/optimizer/state.hpp>
#include <scape/gather.hpp>

namespace scape::detail {

//! Implements options.check_agreement: throws peer_error unless all ranks have the same step
//! number, layout, mask and `weights_hash`. The error blames a rank with the least common value.
//! Collective, and only for the host backend.
template <communicator C>
SCAPE_COLD void expect_same_step(caller op, host_context const& ctx, optimizer_state<C>& s,
                                 std::uint64_t weights_hash) {
  auto const call = s.slots.calls();
  auto& b = s.buckets[0];
  b.densities.plan(call, b.plan);
  s.synchronize(ctx);  // marks the optimizer as failed if a mask is lost
  std::uint64_t mask_hash = 0;
  if (call >= std::max(s.options().lag, 1))
    mask_hash = hash_of<host_context>(op, std::as_bytes(s.masks.ring().wait(ctx, call)));

  constexpr std::array names = {"k", "the step", "the layout's fingerprint", "the mask's hash",
                                "the weights' hash"};
  std::array const own = {static_cast<std::uint64_t>(b.plan.total()),
                          static_cast<std::uint64_t>(call), s.layout.fingerprint(), mask_hash,
                          weights_hash};
  auto const all = gather(ctx, *s.comm, own);
  if (std::count(all.begin(), all.end(), own) == std::ssize(all)) return;
  for (std::size_t f = 0; f < own.size(); ++f) {
    auto const votes = [&](auto const& of) {
      return std::count_if(all.begin(), all.end(), [&](auto const& r) { return r[f] == of[f]; });
    };
    // If two values are equally common, the last rank is blamed and the first one is the model.
    auto const fewer = [&](auto const& x, auto const& y) { return votes(x) < votes(y); };
    auto const most = std::max_element(all.begin(), all.end(), fewer);
    auto least = most;
    for (auto r = all.begin(); r != all.end(); ++r) {
      if ((*r)[f] != (*most)[f] && !fewer(*least, *r)) least = r;
    }
    if (least == most) continue;
    auto const peer = static_cast<int>(least - all.begin());
    throw peer_error(
        std::string(op.operation),
        concat({"the ranks disagree: ", names[f], " is ", (*least)[f], " on rank ", peer, " and ",
                (*most)[f], " on rank ", most - all.begin(), "; give all ranks the same"}),
        peer, op.rank, op.size);
  }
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
