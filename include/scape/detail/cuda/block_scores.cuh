// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Computes the per-block scores for block top-k selection on CUDA. See host/block_scores.hpp.

#include <cstdint>
#include <span>

#include <scape/detail/arithmetic/block_topk.hpp>
#include <scape/detail/cuda/launch.cuh>
#include <scape/detail/cuda/range_table.cuh>

namespace scape::detail {

namespace cuda {

//! Computes the block scores. Each warp handles the 64 elements of one mask word at a time.
template <class F>
__global__ void block_scores(range_table const __grid_constant__ table, int block_length,
                             F statistic, float* scores) {
  constexpr int rows = mask_word_bits / warp_size;
  auto const lane = static_cast<int>(threadIdx.x) % warp_size;
  auto const warps = std::int64_t{gridDim.x} * blockDim.x / warp_size;
  auto const weight = 1.0F / static_cast<float>(block_length);
  auto const shift = __ffs(block_length) - 1;
  for (auto v = (std::int64_t{blockIdx.x} * blockDim.x + threadIdx.x) / warp_size; v < table.words;
       v += warps) {
    auto const r = table.find(v);
    auto const range = table.at[r];
    auto const first = table.word(r, v) * mask_word_bits + lane;
    float sums[rows];
#pragma unroll
    // The index is clamped instead of tested, so that no branch separates the loads.
    for (std::int64_t row = 0; row < rows; ++row) {
      auto const i = max(range.begin, min(first + row * warp_size, range.end - 1));
      sums[row] = block_term(statistic(i), weight);
    }
#pragma unroll
    for (std::int64_t row = 0; row < rows; ++row) {
      for (int step = 1; step < block_length; step *= 2) {
        sums[row] += __shfl_xor_sync(~0U, sums[row], step);
      }
      auto const i = first + row * warp_size;
      bool const leads = (lane & (block_length - 1)) == 0;
      if (leads && i >= range.begin && i < range.end) scores[i >> shift] = sums[row];
    }
  }
}

}  // namespace cuda

template <class F>
void score_blocks(caller who, cuda_context const& ctx, std::span<index_range const> ranges,
                  int block_length, F const& statistic, float* scores) {
  cuda::for_each_table(ranges, [&](cuda::range_table const& table) {
    constexpr int threads = 256;
    cuda::launch(who, ctx, cuda::block_scores<F>,
                 cuda::blocks_for(who, table.words, threads / cuda::warp_size), threads, table,
                 block_length, statistic, scores);
  });
}

}  // namespace scape::detail
