// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The step's small all-gathers, and what they decide: whether it is skipped, and its clip factor.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

//! Where this rank writes its `count` terms, in the context's memory.
template <communicator C>
[[nodiscard]] double* own_terms(optimizer_state<C> const& s, int count = 1) noexcept {
  return s.arrays.exchanged.data() + std::ptrdiff_t{s.rank()} * count;
}

//! All-gathers one term of each rank, or two. The result, once it is run, writes their totals; the
//! step runs it in the first kernel of its next phase.
template <communicator C>
[[nodiscard]] add_terms gather_terms(optimizer_state<C>& s, typename C::context_type const& ctx,
                                     double* total, double* second_total = nullptr) {
  std::size_t const count = second_total == nullptr ? 1 : 2;
  auto const all = s.arrays.exchanged.first(count * static_cast<std::size_t>(s.ranks()));
  auto const own = std::as_bytes(all.subspan(count * static_cast<std::size_t>(s.rank()), count));
  if (s.ranks() > 1) {
    auto& counts = byte_counts::zeroed(s.ranks()).recv;
    std::ranges::fill(counts, std::ssize(own));
    s.comm->all_gather(ctx, own, std::as_writable_bytes(all), counts).wait(ctx);
  }
  s.running.bytes.control += std::ssize(own) * (s.ranks() - 1);
  return {all.data(), s.ranks(), total, second_total};
}

//! Runs it at once, for a caller who looks at the totals between the phases of a step.
template <communicator C>
void add_now(optimizer_state<C>& s, typename C::context_type const& ctx, add_terms const& add) {
  if (add.total == nullptr) return;
  s.order.guarded([&] { optimizer_state<C>::runtime::run(s.who(), ctx, add); });
}

//! No weight or moment has changed before this.
template <communicator C>
void decide(caller op, typename C::context_type const& ctx, optimizer_state<C>& s,
            add_terms const& norm) {
  decide_step const decision{s.arrays.state, s.intake ? s.intake->scalars : nullptr, s.ranks(),
                             s.options().max_norm, !s.counts_last()};
  optimizer_state<C>::runtime::run(op, ctx, in_order(norm, decision));
  s.history.push(op, ctx, s.arrays.state, s.masks.ring().global(s.slots.calls()).data());
}

}  // namespace scape::detail
