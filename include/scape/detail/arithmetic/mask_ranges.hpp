// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Whole ranges of a mask, and how much two masks share.

#include <bit>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/config.hpp>
#include <scape/layout.hpp>

namespace scape::detail {

//! Bits of word `w` that belong to elements [begin, end).
SCAPE_HOST_DEVICE constexpr mask_word lanes_of(std::int64_t w, std::int64_t begin,
                                               std::int64_t end) noexcept {
  auto const first = begin > mask_word_bits * w ? begin - mask_word_bits * w : 0;
  auto const last = end < mask_word_bits * (w + 1) ? end - mask_word_bits * w : mask_word_bits;
  if (first >= last) return 0;
  auto const ones = ~mask_word{0};
  return (ones << first) & (ones >> (mask_word_bits - last));
}

//! Sets the bits of elements [range.begin, range.end).
SCAPE_NOINLINE inline void set_range(std::span<mask_word> mask, index_range range) noexcept {
  for (auto w = range.begin / mask_word_bits; w < scape::mask_words(range.end); ++w) {
    mask[static_cast<std::size_t>(w)] |= lanes_of(w, range.begin, range.end);
  }
}

//! Set bits among the elements of a range.
inline std::int64_t count_bits(std::span<mask_word const> mask, index_range range) noexcept {
  std::int64_t count = 0;
  for (auto w = range.begin / mask_word_bits; w < scape::mask_words(range.end); ++w) {
    count += std::popcount(mask[static_cast<std::size_t>(w)] & lanes_of(w, range.begin, range.end));
  }
  return count;
}
inline std::int64_t count_bits(std::span<mask_word const> mask) noexcept {
  return count_bits(mask, {0, std::ssize(mask) * mask_word_bits});
}

//! The global mask of everything that is not frozen.
[[nodiscard]] inline std::vector<mask_word> trained_mask(layout const& layout) {
  std::vector<mask_word> mask(static_cast<std::size_t>(layout.mask_words()));
  auto const words = static_cast<std::size_t>(layout.words_per_shard());
  for (int p = 0; p < layout.shards(); ++p) {
    auto const block = std::span(mask).subspan(static_cast<std::size_t>(p) * words, words);
    for (auto const& group : layout.groups(p)) {
      for (auto const& range : group.ranges) set_range(block, range);
    }
  }
  return mask;
}

//! Returns a global mask of the elements that have this input and are not frozen.
[[nodiscard]] inline std::vector<mask_word> input_mask(layout const& layout, span_input input) {
  std::vector<mask_word> mask(static_cast<std::size_t>(layout.mask_words()));
  auto const words = static_cast<std::size_t>(layout.words_per_shard());
  for (int p = 0; p < layout.shards(); ++p) {
    auto const block = std::span(mask).subspan(static_cast<std::size_t>(p) * words, words);
    for (auto const& part : layout.group_ranges(p)) {
      if (!part.frozen && part.updates == (input == span_input::update))
        set_range(block, part.range);
    }
  }
  return mask;
}

//! Makes the plan fit a mask out of a file, which may have been made at another density.
inline void count_into_plan(layout const& layout, std::span<mask_word const> mask,
                            send_plan& plan) {
  plan.whole_blocks = false;
  auto const words = static_cast<std::size_t>(layout.words_per_shard());
  for (std::size_t p = 0; p < plan.counts.size(); ++p) {
    plan.counts[p] = count_bits(mask.subspan(p * words, words));
  }
}

}  // namespace scape::detail
