// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Decodes the ranks' messages for one shard and sums them in rank order, on a stream.

#include <concepts>
#include <cstdint>

#include <scape/detail/cuda/mask_index.cuh>
#include <scape/detail/cuda/value_codec.cuh>
#include <scape/detail/message_set.hpp>

namespace scape::detail {

namespace cuda {

//! The sum over the ranks of a value, in their order.
template <class Code>
struct summed_messages {
  received_messages received;
  std::int64_t scales;
  [[nodiscard]] __device__ float operator()(warp_window const& w, int rank) const {
    float sum = 0;
    for (int r = 0; r < received.ranks; ++r) {
      auto const* const message = received.from(r);
      auto const value =
          read_value<Code>(message, w.place + rank, read_scale<Code>(message, scales, w.index));
      sum = r == 0 ? value : sum + value;
    }
    return sum;
  }
};

//! Lanes run over the packed values, so that warps are full at any density.
template <class Code>
__global__ void __launch_bounds__(window_threads)
    sum_selected(shard_table shard, ranked_mask ranks, bool const* skip, received_messages received,
                 float* out) {
  if (is_skipped(skip)) return;
  summed_messages<Code> const sums{received, shard.scales[0]};
  for_each_window(shard, ranks, [&](int, warp_window const& w) {
    for (int r = w.lane; r < w.count; r += warp_size) out[w.packed + r] = sums(w, r);
  });
}

}  // namespace cuda

//! A template, so that only its callers compile the kernels.
void reduce_messages(caller who, std::same_as<cuda_context> auto const& ctx,
                     masked_shards const& shard, wire format, received_messages const& received,
                     float* sums) {
  with_code(format, [&]<class Code>(Code) {
    cuda::launch_over_shards(who, ctx, shard, {format, nullptr}, cuda::sum_selected<Code>, received,
                             sums);
  });
}

}  // namespace scape::detail
