// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! global_mask.hpp with a cuda_context; masks and values are device memory.

#include <cstdint>
#include <span>
#include <vector>

#include <scape/detail/cuda/mask_index.cuh>
#include <scape/global_mask.hpp>
#include <scape/packed_bitmask.cuh>
#include <scape/synchronize.cuh>

namespace scape {

//! Sets the mask bit of flat index i to predicate(i), by enqueuing one kernel per shard.
//! `predicate` is copied, and must have a __device__ call operator.
template <class Predicate>
void pack_global_mask(cuda_context const& ctx, layout const& layout, Predicate const& predicate,
                      device_span<mask_word> mask) {
  detail::pack_blocks(layout, predicate, mask, [&](std::int64_t n, auto const& bit, auto words) {
    packed_bitmask::pack_if(ctx, n, bit, words);
  });
}

//! Returns the send_plan for a mask in device memory. The host must know the message sizes, so this
//! copies the mask to the host and synchronizes ctx.stream, without a timeout. It cannot be
//! captured in a graph. In a training loop, prefer layout::plan and partitioned_topk_mask.
[[nodiscard]] inline send_plan plan_from_mask(cuda_context const& ctx, layout const& layout,
                                              device_span<mask_word const> mask) {
  constexpr auto who = "plan_from_mask";
  detail::expect_global_mask(who, layout, mask);
  detail::expect_no_capture(who, ctx.stream);
  std::vector<mask_word> copy(mask.size());
  detail::runtime<cuda_context>::enqueue_copy(who, ctx, copy.data(), mask.data(),
                                              mask.size_bytes());
  synchronize(ctx);
  return plan_from_mask(host_context{}, layout, copy);
}

}  // namespace scape
