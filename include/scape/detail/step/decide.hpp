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
[[nodiscard]] SCAPE_NOINLINE sealed_collective<C> gather_blocks(optimizer_state<C>& s,
                                                                typename C::context_type const& ctx,
                                                                std::span<std::byte> all,
                                                                bool beside = false) {
  sealed_collective started(s.who(), ctx, *s.comm, alarm_of(s.arrays.state));
  if (s.ranks() == 1) return started;
  auto& counts = byte_counts::zeroed(s.ranks()).recv;
  std::ranges::fill(counts, std::ssize(all) / s.ranks());
  started.all_gather(all, counts, beside ? &s.comm_stream : nullptr);
  return started;
}

struct write_double {
  double* to;
  double value;
  SCAPE_HOST_DEVICE void operator()() const { *to = value; }
};

//! Sums one or two doubles over the ranks. They are all-gathered and then added in rank order, so
//! every rank gets the same result. Each rank's rank_times follow its doubles, and in a divided
//! step its time per micro-batch follows those.
template <communicator C>
struct partial_sums {
  optimizer_state<C>& s;
  int count = 1;
  int sent = count + (s.time.is_divided ? 2 : 1);
  //! The number of doubles per rank in the all-gather. If messages have a checksum, this includes
  //! the checksum and padding to 16 bytes.
  std::int64_t stride = sealed_size<C>(sent * width) / width;
  static constexpr std::int64_t width = sizeof(double);

  //! Where this rank writes its sums, in the context's memory.
  [[nodiscard]] double* own() const { return s.arrays.exchanged.data() + s.rank() * stride; }
  //! Starts the all-gather. If it is the step's first, write() runs in one launch with the writing
  //! of the times. A second one has the same stride, and finds the times in place.
  template <class Write = do_nothing>
  [[nodiscard]] sealed_collective<C> gather(typename C::context_type const& ctx,
                                            Write const& write = {}) const {
    using runtime = typename optimizer_state<C>::runtime;
    s.running.bytes.control += sent * width * (s.ranks() - 1);
    if (s.time.gathered == nullptr) {
      write_times const times{&s.arrays.state->clock, own() + count};
      runtime::run(s.who(), ctx, in_order(write, in_order(s.begin_times_once(), times)));
      if (s.time.is_divided)
        runtime::run(s.who(), ctx, write_double{own() + count + 1, s.time.message});
      s.time.gathered = s.arrays.exchanged.data() + count;
      s.time.stride = stride;
    }
    auto const all = s.arrays.exchanged.first(at(stride * s.ranks()));
    return gather_blocks(s, ctx, std::as_writable_bytes(all));
  }
  //! Returns a function object that writes the totals over the ranks to `total` and `checked`. The
  //! next phase runs it within its first kernel, which saves a launch.
  [[nodiscard]] add_terms totals(double* total, step_state* checked = nullptr) const noexcept {
    return {s.arrays.exchanged.data(), s.ranks(), total, checked, static_cast<int>(stride)};
  }
};

//! All-gathers each rank's squared norm (the sum of `squares`) and its own_check, which comes from
//! `scalars` unless the step is delayed. measure() must wait for the all-to-all and fill `squares`.
//! Without max_norm no norm is needed, so the host gathers the check concurrently with the
//! all-to-all, which saves a one-way latency.
template <communicator C, class Measure>
[[nodiscard]] add_terms gather_norm_and_skip(typename C::context_type const& ctx,
                                             optimizer_state<C>& s, std::span<double const> squares,
                                             bucket_scalars* scalars, Measure const& measure) {
  bool const clips = s.options().max_norm > 0;
  // Overlap gains nothing on CUDA, because NCCL runs the two collectives in sequence anyway.
  bool const in_turn = clips || !optimizer_state<C>::on_host;
  partial_sums<C> const sums{s, 2};
  auto* const state = s.arrays.state;
  if (in_turn) measure();
  write_norm_and_skip const write{squares.data(), clips ? static_cast<int>(squares.size()) : 0,
                                  state, scalars, sums.own()};
  sums.gather(ctx, write).wait(ctx);
  if (!in_turn) measure();
  return sums.totals(&state->squared_norm, state);
}

//! Computes the totals of `add` now instead of in the next phase's first kernel, for a caller that
//! reads them between the phases of a step.
template <communicator C>
void add_now(optimizer_state<C>& s, typename C::context_type const& ctx, add_terms const& add) {
  if (add.empty()) return;
  s.order.guarded([&] { optimizer_state<C>::runtime::run(s.who(), ctx, add); });
}

//! Computes the step's clip factor, and decides whether to skip the step, before any weight or
//! moment changes. `may_skip` is false if check() has already made the skip decision.
template <communicator C>
SCAPE_NOINLINE void decide(caller op, typename C::context_type const& ctx, optimizer_state<C>& s,
                           add_terms const& norm, bool may_skip) {
  decide_step const decision{s.arrays.state, may_skip, s.ranks(), s.options().max_norm,
                             !s.counts_last()};
  compare_times const times{&s.arrays.state->clock, s.time.gathered, s.ranks(), s.time.stride};
  optimizer_state<C>::runtime::run(op, ctx, in_order(in_order(norm, decision), times));
  s.history.push(op, ctx, s.arrays.state, s.masks.ring().global(s.call()).data());
}

}  // namespace scape::detail
