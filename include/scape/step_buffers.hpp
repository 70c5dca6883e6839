// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The memory of one rank's steps over the primitives, carved from one block.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/lagged_mask_allgather.hpp>
#include <scape/moment_state.hpp>
#include <scape/partitioned_topk_mask.hpp>
#include <scape/single_buffer_moment_rebuild.hpp>
#include <scape/sparse_all_gather.hpp>
#include <scape/sparse_reduce_scatter.hpp>
#include <scape/workspace.hpp>

namespace scape {

//! Views of every buffer that a step over the blocking primitives needs, beside the weights and the
//! gradient. It owns no memory. On CUDA, include <scape/scape.cuh> first.
template <update_rule Rule, communicator C>
struct step_buffers {
  std::span<float> residual;          //!< The error-feedback residual, of layout.size() elements.
  std::span<float> shard_residual;    //!< Its part in this rank's shard, for the top-k's score.
  moment_state state;                 //!< This rank's shard, with a weight_residual.
  std::span<float> sums, updated;     //!< Packed; a step uses the first plan.counts[rank] of each.
  std::span<mask_word> mask_storage;  //!< The storage of a lagged_mask_allgather.
  std::span<std::byte> scratch;       //!< The context's scratch, for any one call at a time.

  //! Returns the size of the constructor's `storage`, for the same other arguments.
  [[nodiscard]] static std::size_t storage_bytes(layout const& layout, int rank,
                                                 send_plan const& plan, wire format, int lag = 1) {
    workspace_size size;
    step_buffers().each(layout, rank, plan, format, lag,
                        [&]<class T>(std::span<T>&, std::int64_t n) { size.add<T>(n); });
    return size.bytes();
  }

  //! Touches no memory, and is not collective. Throws argument_error for an invalid rank, plan or
  //! lag, or if `storage` is too short.
  //!
  //! @param layout   the flat vector and its shards
  //! @param rank     this rank, whose shard has the same number
  //! @param plan     the run's densest plan; those with smaller counts fit too
  //! @param format   the wire format of both collectives
  //! @param storage  storage_bytes() zeroed bytes in the context's memory, which outlive the views
  //! @param lag      that of the lagged_mask_allgather
  step_buffers(layout const& layout, int rank, send_plan const& plan, wire format,
               context_span<C, std::byte> storage, int lag = 1) {
    detail::expect_at_most(
        who, "the size that storage_bytes() gives",
        static_cast<std::int64_t>(storage_bytes(layout, rank, plan, format, lag)),
        std::ssize(storage));
    arena memory(storage, who);
    each(layout, rank, plan, format, lag,
         [&]<class T>(std::span<T>& buffer, std::int64_t n) { buffer = memory.take<T>(n); });
    shard_residual = residual.subspan(detail::at(layout.begin(rank)), state.m.size());
  }

 private:
  static constexpr auto who = "step_buffers";

  step_buffers() = default;

  //! Calls f(buffer, its length) for each buffer that has memory of its own.
  template <class F>
  void each(layout const& layout, int rank, send_plan const& plan, wire format, int lag,
            F const& f) {
    using context = typename C::context_type;
    using mask_ring = lagged_mask_allgather<C>;
    auto const shard = layout.shard_size(detail::expect_shard(who, layout, rank));
    detail::expect_plan(who, layout, plan);
    detail::expect(lag >= 0, who, "the lag is negative");
    f(residual, layout.size());
    f(state.m, shard);
    f(state.v, Rule::keeps_second_moment ? shard : 0);
    f(state.age, shard);
    f(state.weight_residual, shard);
    f(sums, plan.counts[detail::at(rank)]);
    f(updated, plan.counts[detail::at(rank)]);
    f(mask_storage, mask_ring::storage_words(layout, lag));
    f(scratch, static_cast<std::int64_t>(std::max(
                   {partitioned_topk_mask_bytes<context>(layout), mask_ring::scratch_bytes(layout),
                    sparse_reduce_scatter_bytes<context>(layout, plan, format),
                    single_buffer_moment_rebuild_bytes<context>(layout),
                    sparse_all_gather_bytes<context>(layout, plan, format)})));
  }
};

}  // namespace scape
