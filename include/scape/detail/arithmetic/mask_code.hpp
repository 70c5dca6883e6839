// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A mask with k of n bits in a size that follows from k and n, so that all ranks know it: about
//! k (2 + log2(n / k)) bits. This is the Elias-Fano code: of the i-th set bit's index without its
//! lowest bits, i added, that bit is set in a first row, and the lowest bits stand one after the
//! other in a second one. So what is the i-th in the first row is the i-th of the whole code.

#include <bit>
#include <cstdint>

#include <scape/config.hpp>

namespace scape::detail {

struct mask_code {
  std::int64_t elements = 0;  //!< n
  std::int64_t bits = 0;      //!< k
  int low = plain;            //!< bits of an index in the second row, or how else the mask travels

  static constexpr int plain = -1;    //!< as it is, where that is shorter
  static constexpr int nothing = -2;  //!< not at all: it is all zeros or all ones

  mask_code() = default;
  constexpr mask_code(std::int64_t n, std::int64_t k) noexcept : elements(n), bits(k) {
    if (k == 0 || k == n) {
      low = nothing;
      return;
    }
    low = static_cast<int>(std::bit_width(static_cast<std::uint64_t>(n / k))) - 1;
    if (words() >= mask_words(n)) low = plain;
  }

  //! Words of the first row, and of the whole code.
  [[nodiscard]] SCAPE_HOST_DEVICE constexpr std::int64_t upper_words() const noexcept {
    return mask_words(bits + ((elements - 1) >> low) + 1);
  }
  [[nodiscard]] SCAPE_HOST_DEVICE constexpr std::int64_t words() const noexcept {
    if (low == nothing) return 0;
    if (low == plain) return mask_words(elements);
    return upper_words() + mask_words(bits * low);
  }

  //! The i-th index, whose bit in the first row of `code` is `upper`.
  [[nodiscard]] SCAPE_HOST_DEVICE std::int64_t index(mask_word const* code, std::int64_t i,
                                                     std::int64_t upper) const noexcept {
    auto const* const row = code + upper_words();
    auto const at = static_cast<std::uint64_t>(i * low);  // unsigned, for a plain shift and mask
    auto const word = at / mask_word_bits, shift = at % mask_word_bits;
    auto value = row[word] >> shift;
    if (shift + static_cast<std::uint64_t>(low) > mask_word_bits) {
      value |= row[word + 1] << (mask_word_bits - shift);
    }
    return (upper - i) << low | static_cast<std::int64_t>(value & ((mask_word{1} << low) - 1));
  }
  //! Calls set(word, bits) for the words of the code that the i-th index adds bits to.
  template <class Set>
  SCAPE_HOST_DEVICE void add(std::int64_t i, std::int64_t index, Set const& set) const {
    auto const lower = static_cast<mask_word>(index) & ((mask_word{1} << low) - 1);
    auto const at = static_cast<std::uint64_t>(i * low);
    auto const shift = at % mask_word_bits,
               word = static_cast<std::uint64_t>(upper_words()) + at / mask_word_bits;
    if (lower != 0) set(word, lower << shift);
    if (shift + static_cast<std::uint64_t>(low) > mask_word_bits) {
      set(word + 1, lower >> (mask_word_bits - shift));
    }
    auto const upper = static_cast<std::uint64_t>((index >> low) + i);
    set(upper / mask_word_bits, mask_word{1} << (upper % mask_word_bits));
  }
};

}  // namespace scape::detail
