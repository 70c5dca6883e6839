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

//! One or two doubles of each rank, which are all-gathered and added up in rank order.
template <communicator C>
struct partial_sums {
  optimizer_state<C>& s;
  int count = 1;
  //! The doubles of a rank's block. A sealed block is aligned to 16 bytes.
  std::int64_t stride = sealed_size<C>(count * width) / width;
  static constexpr std::int64_t width = sizeof(double);

  //! Where this rank writes its sums, in the context's memory.
  [[nodiscard]] double* own() const { return s.arrays.exchanged.data() + s.rank() * stride; }
  [[nodiscard]] sealed_collective<C> gather(typename C::context_type const& ctx) const {
    s.running.bytes.control += count * width * (s.ranks() - 1);
    auto const all = s.arrays.exchanged.first(at(stride * s.ranks()));
    return gather_blocks(s, ctx, std::as_writable_bytes(all));
  }
  //! Returns the function that writes the totals. The next phase runs it in its first kernel.
  [[nodiscard]] add_terms totals(double* first, double* second = nullptr) const noexcept {
    return {s.arrays.exchanged.data(), s.ranks(), first, second, static_cast<int>(stride)};
  }
};

//! All-gathers the sum of `squares`, which measure() writes once the all-to-all has ended, and the
//! flag `dropped`. Without max_norm the flag travels beside the values, which saves a trip.
template <communicator C, class Measure>
[[nodiscard]] add_terms gather_norm_and_skip(caller op, typename C::context_type const& ctx,
                                             optimizer_state<C>& s, std::span<double const> squares,
                                             bool* dropped, Measure const& measure) {
  bool const clips = s.options().max_norm > 0;
  bool const in_turn = clips || !optimizer_state<C>::on_host;  // as NCCL runs them anyway
  partial_sums<C> const sums{s, 2};
  if (in_turn) measure();
  optimizer_state<C>::runtime::run(
      op, ctx,
      write_norm_and_skip{squares.data(), clips ? static_cast<int>(squares.size()) : 0, dropped,
                          sums.own()});
  sums.gather(ctx).wait(ctx);
  if (!in_turn) measure();
  auto* const state = s.arrays.state;
  return sums.totals(&state->squared_norm, &state->nonfinite);
}

//! Adds up at once, for a caller who looks at the totals between the phases of a step.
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
