// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Decodes the ranks' messages for one shard and sums them in rank order, on a stream.

#include <concepts>
#include <cstdint>

#include <scape/detail/arithmetic/message_set.hpp>
#include <scape/detail/cuda/mask_index.cuh>
#include <scape/detail/cuda/value_codec.cuh>

namespace scape::detail {

namespace cuda {

//! Finds the group range that contains element i of the shard, by binary search.
[[nodiscard]] __device__ inline layout::group_range const* range_of(
    layout::group_range const* ranges, std::int64_t count, std::int64_t i) {
  std::int64_t first = 0;
  for (auto last = count - 1; first < last;) {
    auto const middle = (first + last) / 2;
    if (ranges[middle].range.end <= i) {
      first = middle + 1;
    } else {
      last = middle;
    }
  }
  return ranges + first;
}

//! Decodes the same two values from every rank's message and sums them in rank order. It loads from
//! `Batch` ranks at a time to hide memory latency.
template <class Code, int Batch>
[[nodiscard]] __device__ float2 sum_pair(received_messages const& received, std::int64_t pair,
                                         std::int64_t scale) {
  auto const load = [&](int r) { return code_pair<Code>(received.from(r), pair, scale); };
  float2 sum = {};
#pragma unroll 1
  for (int first = 0; first < received.ranks; first += Batch) {
    code_pair<Code> codes[Batch];
#pragma unroll
    for (int b = 0; b < Batch; ++b) codes[b] = load(min(first + b, received.ranks - 1));
#pragma unroll
    for (int b = 0; b < Batch; ++b) {
      float2 const value = {codes[b].value(0), codes[b].value(1)};
      float2 const added = first + b == 0 ? value : float2{sum.x + value.x, sum.y + value.y};
      sum = first + b < received.ranks ? added : sum;
    }
  }
  return sum;
}

//! Sums the ranks' messages for the 32 windows from `first` on into `sums`, with all threads of a
//! block. Each lane takes a pair of values from any of these windows, so warps stay busy at low
//! density.
template <class Code>
__device__ void sum_tile(shard_entry const& shard, ranked_mask const& ranks, int first,
                         received_messages const& received, float* sums) {
  prefix_reader const prefix(ranks, 0);
  auto const lane = lane_index();
  // Lane l describes window first + l, relative to the tile.
  auto const tile = prefix.start(first), begin = prefix.start(min(first + lane, ranks.windows)),
             end = prefix.start(min(first + lane + 1, ranks.windows));
  auto const place = static_cast<int>(begin.place - tile.place);
  auto const padding = place - static_cast<int>(begin.packed - tile.packed);
  auto const packed_end = static_cast<int>(end.packed - tile.packed);
  auto const places = __shfl_sync(~0U, static_cast<int>(end.place - tile.place), warp_size - 1);
#pragma unroll 1
  for (auto at = 2 * static_cast<int>(threadIdx.x); at - 2 * lane < places;
       at += 2 * window_threads) {
    int window = 0;
#pragma unroll
    for (int step = warp_size / 2; step > 0; step /= 2) {
      if (__shfl_sync(~0U, place, window + step) <= at) window += step;
    }
    auto const packed = at - __shfl_sync(~0U, padding, window);
    bool const both = packed + 1 < __shfl_sync(~0U, packed_end, window);
    if (at >= places) continue;
    auto const sum =
        sum_pair<Code, 4>(received, (tile.place + at) >> 1, shard.scales + first + window);
    sums[tile.packed + packed] = sum.x;
    if (both) sums[tile.packed + packed + 1] = sum.y;
  }
}

//! Returns a window's values summed over the ranks. They come from `stored`, which sum_tile()
//! wrote; if that is null, they are computed into shared memory. Synchronize the warp before
//! reading them.
template <class Code>
[[nodiscard]] __device__ float const* window_sums(warp_window const& w, shard_entry const& shard,
                                                  received_messages const& received,
                                                  float const* stored) {
  if (stored != nullptr) return stored + w.packed;
  auto* const sums = window_room<float>();
#pragma unroll 1
  for (int pair = w.lane; 2 * pair < w.count; pair += warp_size) {
    reinterpret_cast<float2*>(sums)[pair] =
        sum_pair<Code, 2>(received, (w.place >> 1) + pair, shard.scales + w.index);
  }
  return sums;
}

//! Sums the ranks' messages for one shard, with one block per 32 windows.
template <class Code>
__global__ void __launch_bounds__(window_threads)
    sum_selected(shard_entry shard, ranked_mask ranks, bool const* skip, received_messages received,
                 float* sums) {
  if (is_skipped(skip)) return;
  sum_tile<Code>(shard, ranks, static_cast<int>(blockIdx.x) * warp_size, received, sums);
}

[[nodiscard]] SCAPE_HOST_DEVICE constexpr std::int64_t tile_count(std::int64_t windows) noexcept {
  return (windows + warp_size - 1) / warp_size;
}

}  // namespace cuda

//! It is a template so that only its callers compile its kernels.
template <std::same_as<cuda_context> Context>
void reduce_messages(caller who, Context const& ctx, masked_shards const& shard, wire format,
                     received_messages const& received, float* sums) {
  auto const tiles = static_cast<unsigned>(cuda::tile_count(window_count(shard.length(0))));
  with_code(format, [&]<class Code>(Code) {
    cuda::launch(who, ctx, cuda::sum_selected<Code>, tiles, cuda::window_threads,
                 cuda::first_entry(shard, format), cuda::ranked(shard), shard.skip, received, sums);
  });
}

}  // namespace scape::detail
