// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Converts between masks with a bit per element and masks with a bit per block of 8 or 16
//! neighbours. The functors write one word per call, on the host or in a kernel.

#include <algorithm>
#include <cstdint>

#include <scape/config.hpp>
#include <scape/detail/arithmetic/mask_ranges.hpp>
#include <scape/layout.hpp>

namespace scape::detail {

[[nodiscard]] SCAPE_HOST_DEVICE constexpr std::int64_t block_count(std::int64_t elements,
                                                                   int block_length) noexcept {
  return (elements + block_length - 1) / block_length;
}

//! Expands the per-block mask `blocks`, and returns word `w` of the resulting per-element mask.
[[nodiscard]] SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE mask_word
expanded_word(mask_word const* blocks, std::int64_t w, int block_length) noexcept {
  if (block_length == 16) {
    auto const four = blocks[w >> 4] >> (4 * (w & 15)) & 0xfU;
    return (four * 0x0000200040008001U & 0x0001000100010001U) * 0xffffU;
  }
  auto bits = blocks[w >> 3] >> (8 * (w & 7)) & 0xffU;
  bits = (bits | bits << 28) & 0x0000000f0000000fU;
  return (bits * 0x204081U & 0x0101010101010101U) * 0xffU;
}

//! Returns one bit per block of `word`, which is set if all of that block's element bits are set.
[[nodiscard]] SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE mask_word
whole_blocks_of(mask_word word, int block_length) noexcept {
  word &= word >> 1;
  word &= word >> 2;
  word &= word >> 4;
  if (block_length == 8) return (word & 0x0101010101010101U) * 0x0102040810204080U >> 56;
  return (word & word >> 8 & 0x0001000100010001U) * 0x1000200040008000U >> 60;
}

//! Computes one word of a shard's per-block mask from its per-element mask. The shard's last block
//! may be shorter than the others.
struct contract_to_blocks {
  mask_word const* mask;
  std::int64_t elements;
  int block_length;
  mask_word* blocks;
  SCAPE_HOST_DEVICE void operator()(std::int64_t b) const noexcept {
    auto const per_word = mask_word_bits / block_length;
    mask_word bits = 0;
    for (int i = 0; i < block_length; ++i) {
      auto const w = b * block_length + i;
      if (w * mask_word_bits >= elements) break;
      auto const beyond = w < elements / mask_word_bits ? 0 : ~lanes_of(w, 0, elements);
      bits |= whole_blocks_of(mask[w] | beyond, block_length) << (i * per_word);
    }
    blocks[b] = bits & lanes_of(b, 0, block_count(elements, block_length));
  }
};

//! Computes one word of the per-element masks of consecutive shards from their per-block masks.
//! Bits from position `end` on, counted over all the shards, are cleared.
struct expand_blocks {
  mask_word const* blocks;
  std::int64_t block_words;  //!< words per shard in `blocks`
  mask_word* mask;
  std::int64_t words;  //!< words per shard in `mask`
  int block_length;
  std::int64_t end;
  SCAPE_HOST_DEVICE void operator()(std::int64_t w) const noexcept {
    auto const shard = w < words ? 0 : w / words;
    auto const bits = expanded_word(blocks + shard * block_words, w - shard * words, block_length);
    mask[w] = w < end / mask_word_bits ? bits : bits & lanes_of(w, 0, end);
  }
  //! Writes words [w, last) on the host. This needs one integer division per shard, not one per
  //! word.
  void run_range(std::int64_t w, std::int64_t last) const noexcept {
    for (auto const whole = std::min(last, end / mask_word_bits); w < whole;) {
      auto const shard = w / words, first = shard * words;
      auto const* const from = blocks + shard * block_words;
      for (auto const stop = std::min(whole, first + words); w < stop; ++w) {
        mask[w] = expanded_word(from, w - first, block_length);
      }
    }
    for (; w < last; ++w) (*this)(w);
  }
};

//! Returns a layout with the same shards as `l`, in which each block of `l` is a single element.
//! Requires l.masks_are_blocks().
[[nodiscard]] inline layout layout_of_blocks(layout const& l) {
  layout_options options;
  for (auto const begin : l.boundaries()) {
    options.boundaries.push_back(block_count(begin, l.block_length()));
  }
  return {options.boundaries.back(), l.shards(), options};
}

//! Returns the bit position in a global mask just past the vector's last element.
[[nodiscard]] inline std::int64_t end_bit(layout const& l) noexcept {
  int last = l.shards() - 1;
  while (last > 0 && l.shard_size(last) == 0) --last;
  return last * l.words_per_shard() * mask_word_bits + l.shard_size(last);
}

}  // namespace scape::detail
