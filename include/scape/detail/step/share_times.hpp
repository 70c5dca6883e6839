// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Hands the ranks' times to the host, which divides a later step's batch or chooses its density.
//!
//! The times ride in the all-gather of the step's norm. A node then all-gathers what its ranks have
//! received, so that every rank of the job knows the same.

#include <cstdint>

#include <scape/detail/optimizer/state.hpp>
#include <scape/detail/step/decide.hpp>

namespace scape::detail {

struct copy_strided {
  double const* from;
  std::int64_t stride;
  double* to;
  SCAPE_HOST_DEVICE void operator()(std::int64_t i) const noexcept { to[i] = from[i * stride]; }
};

//! Call it after the step's last small all-gather.
template <communicator C, class Topology>
void share_times(caller op, typename C::context_type const& ctx, optimizer_state<C>& s,
                 [[maybe_unused]] Topology& topology) {
  using runtime = typename optimizer_state<C>::runtime;
  if (!s.time.is_divided && !s.link) return;
  // A step that neither clips nor checks its gradient has had no such all-gather.
  if (s.time.gathered == nullptr) partial_sums<C>{s}.gather(ctx).wait(ctx);
  auto const post = [&](auto& times) {
    if constexpr (Topology::takes_turns)
      topology.node().gather_rows(op, ctx, times.rows(), s.arrays.state);
    times.post(op, ctx, s.call());
  };
  auto const local_rank = s.where.part.index;
  if (s.time.is_divided) {
    auto* const row = s.pacing->times.row(local_rank);
    runtime::for_each_index(op, ctx, s.ranks(),
                            copy_strided{s.time.gathered + 1, s.time.stride, row});
    post(s.pacing->times);
  }
  if (s.link) {
    auto* const row = s.link->times.row(local_rank);
    runtime::run(op, ctx, write_link_times{s.time.gathered, s.ranks(), s.time.stride, row});
    post(s.link->times);
  }
}

}  // namespace scape::detail
