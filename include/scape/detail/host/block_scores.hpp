// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The scores of blocks on the host; detail/block_topk.hpp defines them.

#include <algorithm>
#include <cstdint>
#include <span>
#include <utility>

#include <scape/context/host.hpp>
#include <scape/detail/block_topk.hpp>
#include <scape/detail/host/topk.hpp>

namespace scape::detail {

inline void add_neighbours(float const* SCAPE_RESTRICT in, std::int64_t pairs,
                           float* SCAPE_RESTRICT out) noexcept {
  for (std::int64_t i = 0; i < pairs; ++i) out[i] = in[2 * i] + in[2 * i + 1];
}

template <class F>
void score_block_run(F const& statistic, index_range run, int block_length, float* scores) {
  auto const weight = 1.0F / static_cast<float>(block_length);
  for (auto first = run.begin; first < run.end; first += window_length) {
    alignas(64) float terms[window_length], sums[window_length / 2];
    auto const n = std::min(window_length, run.end - first);
    for (std::int64_t i = 0; i < n; ++i) terms[i] = block_term(statistic(first + i), weight);
    float *from = terms, *to = sums;
    for (int width = 2; width < block_length; width *= 2, std::swap(from, to)) {
      add_neighbours(from, n / width, to);
    }
    add_neighbours(from, n / block_length, scores + first / block_length);
  }
}

//! Writes scores[b] for the blocks b of `ranges`, which count elements and hold whole blocks.
template <class F>
void score_blocks(caller, host_context const& ctx, std::span<index_range const> ranges,
                  int block_length, F const& statistic, float* scores) {
  for (auto const& range : ranges) {
    ctx.parallel(range.size(), [&](int part, int parts) {
      auto const [first, last] = part_of(range.size() / block_length, part, parts);
      score_block_run(statistic,
                      {range.begin + first * block_length, range.begin + last * block_length},
                      block_length, scores);
    });
  }
}

}  // namespace scape::detail
