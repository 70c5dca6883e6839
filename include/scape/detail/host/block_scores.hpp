// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Computes the per-block scores for block top-k selection on the host. arithmetic/block_topk.hpp
//! defines the scores.

#include <algorithm>
#include <cstdint>
#include <span>

#include <scape/context/host.hpp>
#include <scape/detail/arithmetic/block_topk.hpp>
#include <scape/detail/host/partitioned_topk_mask.hpp>
#include <scape/detail/host/simd.hpp>

namespace scape::detail {

//! Writes the terms of the `count` < 64 elements from `first` on, and pads them with zeros.
template <class F>
SCAPE_COLD void score_partial_row(F const& statistic, std::int64_t first, std::int64_t count,
                                  float weight, float* terms) {
  for (int l = 0; l < mask_word_bits; ++l)
    terms[l] = l < count ? block_term(statistic(first + l), weight) : 0;
}

//! Stores the scores of the blocks in the n elements from `first` on, given their octets' `sums`.
SCAPE_NOINLINE inline void store_block_scores(float const* SCAPE_RESTRICT sums, std::int64_t first,
                                              std::int64_t n, int block_length,
                                              float* SCAPE_RESTRICT scores) noexcept {
  if (block_length == octet) {
    std::copy_n(sums, n / octet, scores + first / octet);
  } else {
    add_neighbours(sums, n / (2 * octet), scores + first / (2 * octet));
  }
}

template <class F>
void score_block_run(F const& statistic, index_range run, int block_length, float* scores) {
  auto const weight = 1.0F / static_cast<float>(block_length);
  for (auto first = run.begin; first < run.end; first += window_length) {
    alignas(64) float terms[mask_word_bits], sums[window_length / octet];
    auto const n = std::min(window_length, run.end - first);
    for (std::int64_t row = 0; row < n; row += mask_word_bits) {
      topk::prefetch_inputs(statistic, first + row, run.end);
      if (row + mask_word_bits <= n) {
        auto const& word = topk::for_word(statistic, first + row);
        for (int l = 0; l < mask_word_bits; ++l)
          terms[l] = block_term(word(first + row + l), weight);
      } else {
        score_partial_row(statistic, first + row, n - row, weight, terms);
      }
      simd::sum_octets(terms, sums + row / octet);
    }
    store_block_scores(sums, first, n, block_length, scores);
  }
}

//! Writes scores[b] for every block b in `ranges`. The ranges are element indices, and must begin
//! and end on block boundaries.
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
