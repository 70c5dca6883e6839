// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Block top-k: one pass stores a score per block, the ordinary top-k selects blocks, and the
//! resulting mask is expanded to one bit per element. A block's score is the mean magnitude of its
//! elements' scores, summed pairwise on every backend. A mean lies between the smallest and the
//! largest score, so it cannot overflow, and it stays within the range of scores that bounded
//! staleness reserves for elements of that staleness.

#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/config.hpp>
#include <scape/detail/arithmetic/block_mask.hpp>
#include <scape/layout.hpp>
#include <scape/wire.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

//! What an element adds to its block's score. `weight` is 1 / block length.
[[nodiscard]] SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE float block_term(float score,
                                                                     float weight) noexcept {
  return bit_cast<float>(magnitude_bits(score * weight));
}

struct stored_score {
  float const* scores;
  SCAPE_HOST_DEVICE float operator()(std::int64_t i) const noexcept { return scores[i]; }
};

//! The scratch memory of a block top-k. It is empty for a layout without blocks.
struct block_scratch {
  std::span<float> scores;
  std::span<mask_word> mask, exclude;

  SCAPE_NOINLINE block_scratch(layout const& l, arena& memory)
      : scores(memory.take<float>(blocks(l))),
        mask(memory.take<mask_word>(mask_words(blocks(l)))),
        exclude(memory.take<mask_word>(mask_words(blocks(l)))) {}

  [[nodiscard]] SCAPE_NOINLINE static std::size_t bytes(layout const& l) {
    if (l.block_length() == 1) return 0;
    auto const words = mask_words(blocks(l));
    return workspace_size()
        .add<float>(blocks(l))
        .add<mask_word>(words)
        .add<mask_word>(words)
        .bytes();
  }

 private:
  static std::int64_t blocks(layout const& l) noexcept {
    return l.block_length() == 1 ? 0 : block_count(l.max_shard_size(), l.block_length());
  }
};

}  // namespace scape::detail
