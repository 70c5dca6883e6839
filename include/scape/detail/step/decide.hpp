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

//! The doubles of a rank's block with one or two terms. A sealed block is aligned to 16 bytes.
template <communicator C>
[[nodiscard]] constexpr int terms_stride(int count) noexcept {
  constexpr std::int64_t size = sizeof(double);
  return static_cast<int>(sealed_size<C>(count * size) / size);
}

//! Where this rank writes its `count` terms, in the context's memory.
template <communicator C>
[[nodiscard]] double* own_terms(optimizer_state<C> const& s, int count = 1) noexcept {
  return s.arrays.exchanged.data() + std::ptrdiff_t{s.rank()} * terms_stride<C>(count);
}

//! Once it is run, the result writes the totals of the gathered terms. The step runs it in the
//! first kernel of its next phase.
template <communicator C>
[[nodiscard]] add_terms totals_of_terms(optimizer_state<C> const& s, double* first,
                                        double* second = nullptr) noexcept {
  return {s.arrays.exchanged.data(), s.ranks(), first, second,
          terms_stride<C>(second == nullptr ? 1 : 2)};
}

//! Starts an all-gather of equal blocks, in place. A rank without peers starts none.
template <communicator C>
[[nodiscard]] sealed_collective<C> gather_blocks(optimizer_state<C>& s,
                                                 typename C::context_type const& ctx,
                                                 std::span<std::byte> all, bool beside = false) {
  sealed_collective started(s.who(), ctx, *s.comm, alarm_of(s.arrays.state));
  if (s.ranks() == 1) return started;
  auto& counts = byte_counts::zeroed(s.ranks()).recv;
  std::ranges::fill(counts, std::ssize(all) / s.ranks());
  started.all_gather(all, counts, beside ? &s.comm_stream : nullptr);
  return started;
}

//! Starts the all-gather of `count` terms of each rank.
template <communicator C>
[[nodiscard]] sealed_collective<C> start_terms(optimizer_state<C>& s,
                                               typename C::context_type const& ctx, int count) {
  s.running.bytes.control += count * std::int64_t{sizeof(double)} * (s.ranks() - 1);
  auto const all = s.arrays.exchanged.first(
      static_cast<std::size_t>(std::int64_t{terms_stride<C>(count)} * s.ranks()));
  return gather_blocks(s, ctx, std::as_writable_bytes(all));
}

//! All-gathers one term of each rank, for `total`.
template <communicator C>
[[nodiscard]] add_terms gather_terms(optimizer_state<C>& s, typename C::context_type const& ctx,
                                     double* total) {
  start_terms(s, ctx, 1).wait(ctx);
  return totals_of_terms(s, total);
}

//! Likewise for the sum of `squares`, which measure() writes once the all-to-all has ended, and for
//! the flag `dropped`. Without max_norm the flag travels beside the values, which saves a trip.
template <communicator C, class Measure>
[[nodiscard]] add_terms gather_norm_and_skip(caller op, typename C::context_type const& ctx,
                                             optimizer_state<C>& s, std::span<double const> squares,
                                             bool* dropped, Measure const& measure) {
  bool const clips = s.options().max_norm > 0;
  bool const in_turn = clips || !optimizer_state<C>::on_host;  // as NCCL runs them anyway
  if (in_turn) measure();
  optimizer_state<C>::runtime::run(
      op, ctx,
      write_norm_and_skip{squares.data(), clips ? static_cast<int>(squares.size()) : 0, dropped,
                          own_terms(s, 2)});
  start_terms(s, ctx, 2).wait(ctx);
  if (!in_turn) measure();
  auto* const state = s.arrays.state;
  return totals_of_terms(s, &state->squared_norm, &state->nonfinite);
}

//! Runs it at once, for a caller who looks at the totals between the phases of a step.
template <communicator C>
void add_now(optimizer_state<C>& s, typename C::context_type const& ctx, add_terms const& add) {
  if (add.total == nullptr) return;
  s.order.guarded([&] { optimizer_state<C>::runtime::run(s.who(), ctx, add); });
}

//! No weight or moment has changed before this. `may_skip` is false if the check has decided that.
template <communicator C>
void decide(caller op, typename C::context_type const& ctx, optimizer_state<C>& s,
            add_terms const& norm, bool may_skip) {
  decide_step const decision{s.arrays.state, may_skip, s.ranks(), s.options().max_norm,
                             !s.counts_last()};
  optimizer_state<C>::runtime::run(op, ctx, in_order(norm, decision));
  s.history.push(op, ctx, s.arrays.state, s.masks.ring().global(s.call()).data());
}

}  // namespace scape::detail
