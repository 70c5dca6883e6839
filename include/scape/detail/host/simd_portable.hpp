// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The inner loops that simd.hpp replaces with vector instructions, in standard C++. They define
//! the results on every instruction set.

#include <algorithm>
#include <bit>
#include <cstdint>
#include <span>

#include <scape/config.hpp>
#include <scape/wire.hpp>

namespace scape::detail {

//! Arrays of selected values are padded to a multiple of this, so that loops have no scalar tail.
inline constexpr std::int64_t vector_lanes = 16;

[[nodiscard]] constexpr std::int64_t padded_lanes(std::int64_t count) noexcept {
  return (count + vector_lanes - 1) & -vector_lanes;
}

inline void add_neighbours(float const* SCAPE_RESTRICT in, std::int64_t pairs,
                           float* SCAPE_RESTRICT out) noexcept {
  for (std::int64_t i = 0; i < pairs; ++i) out[i] = in[2 * i] + in[2 * i + 1];
}

namespace portable {

//! Writes the positions of the set bits in `words`, at most one window, to `list`. It may overwrite
//! vector_lanes more entries. It handles four bits per iteration, so that few branches depend on
//! the mask.
inline void list_bits(std::span<mask_word const> words, std::uint16_t* list) noexcept {
  constexpr auto top = mask_word{1} << 63;  // a sentinel bit, so countr_zero needs no test for 0
  int first = 0;
  for (auto word : words) {
    auto* const end = list + std::popcount(word);
    do {
      for (int k = 0; k < 4; ++k, word &= word - 1) {
        *list++ = static_cast<std::uint16_t>(first + std::countr_zero(word | top));
      }
    } while (list < end);
    list = end;
    first += mask_word_bits;
  }
}

//! Copies the floats that the mask selects from a full window into the contiguous array `packed`.
//! May overwrite vector_lanes more entries.
inline void compress(mask_word const* words, float const* dense, float* packed) noexcept {
  for (std::int64_t i = 0; i < window_length; ++i) {
    if ((words[i / mask_word_bits] >> (i % mask_word_bits) & 1) != 0) *packed++ = dense[i];
  }
}

//! Adds the `packed` values to the floats that the mask selects in a full window. May read
//! vector_lanes more entries of `packed`, and may rewrite unselected floats with their old values.
inline void expand_add(mask_word const* words, float const* packed, float* dense) noexcept {
  for (std::int64_t i = 0; i < window_length; ++i) {
    if ((words[i / mask_word_bits] >> (i % mask_word_bits) & 1) != 0) dense[i] += *packed++;
  }
}

//! Writes 64 elements: the `packed` ones where `word` has a set bit, and 0 elsewhere. The vector
//! version may read vector_lanes more entries of `packed`.
template <class T>
void expand_word(mask_word word, T const* packed, T* dense) noexcept {
  std::fill_n(dense, mask_word_bits, T{});
  for (; word != 0; word &= word - 1) dense[std::countr_zero(word)] = *packed++;
}

//! Bit l of the result is values[l] > least, for 64 values.
inline mask_word bits_above(std::int32_t const* values, std::int32_t least) noexcept {
  mask_word bits = 0;
  for (int l = 0; l < mask_word_bits; ++l) bits |= mask_word{values[l] > least} << l;
  return bits;
}

//! Splits 64 terms into eight consecutive groups, and writes the pairwise sum of group b to
//! sums[b].
inline void sum_octets(float const* SCAPE_RESTRICT terms, float* SCAPE_RESTRICT sums) noexcept {
  float twos[32], fours[16];
  add_neighbours(terms, 32, twos);
  add_neighbours(twos, 16, fours);
  add_neighbours(fours, 8, sums);
}

//! The largest magnitude_bits of `count` values, in an array of padded_lanes(count).
inline std::uint32_t largest_magnitude(float const* values, std::int64_t count) noexcept {
  std::uint32_t largest = 0;
  for (std::int64_t i = 0; i < count; ++i) largest = std::max(largest, magnitude_bits(values[i]));
  return largest;
}

//! Returns the quantization scale for a window of values. `largest` is their largest
//! magnitude_bits.
template <class Code>
std::uint32_t scale_of(float const* values, std::int64_t count, std::uint32_t largest) noexcept {
  if constexpr (Code::bits == 2) {
    if (Code::is_fitted(largest)) {
      typename Code::fit fit{Code::scale_of(largest)};
      for (std::int64_t i = 0; i < count; ++i) fit.add(values[i]);
      return fit.best();
    }
  }
  return Code::scale_of(largest);
}

//! Quantizes up to a window of values with a scaled_code and returns their scale. sent[i] becomes
//! the dequantized values[i]. All arrays hold padded_lanes(count) values; padding is encoded as 0.
template <class Code>
std::uint32_t quantize(float const* SCAPE_RESTRICT values, std::int64_t count,
                       std::uint8_t* SCAPE_RESTRICT codes, float* SCAPE_RESTRICT sent) noexcept {
  auto const scale = scale_of<Code>(values, count, largest_magnitude(values, count));
  auto const n = padded_lanes(count);
  std::uint8_t unpaired[window_length] = {};
  auto* const bytes = Code::bits < 8 ? unpaired : codes;
  for (std::int64_t i = 0; i < n; ++i) bytes[i] = Code::encode(values[i], scale);
  std::fill(bytes + count, bytes + n, std::uint8_t{0});
  for (std::int64_t i = 0; i < n; ++i) sent[i] = Code::decode(bytes[i], scale);
  if constexpr (Code::bits == 4) {
    for (std::int64_t i = 0; i < n / 2; ++i) {
      codes[i] = static_cast<std::uint8_t>(bytes[2 * i] | bytes[2 * i + 1] << 4);
    }
  } else if constexpr (Code::bits == 2) {
    for (std::int64_t i = 0; i < n / 4; ++i) {
      auto const* const four = bytes + 4 * i;
      codes[i] = static_cast<std::uint8_t>(four[0] | four[1] << 2 | four[2] << 4 | four[3] << 6);
    }
  }
  return scale;
}

//! Decodes n values of a scaled_code; n is a multiple of vector_lanes.
template <class Code>
void dequantize(std::uint8_t const* SCAPE_RESTRICT codes, std::int64_t n, std::uint32_t scale,
                float* SCAPE_RESTRICT values) noexcept {
  if constexpr (Code::bits == 4) {
    for (std::int64_t i = 0; i < n / 2; ++i) {
      values[2 * i] = Code::decode(codes[i] & 15, scale);
      values[2 * i + 1] = Code::decode(static_cast<std::uint8_t>(codes[i] >> 4), scale);
    }
  } else if constexpr (Code::bits == 2) {
    for (std::int64_t i = 0; i < n; ++i)
      values[i] = Code::decode(static_cast<std::uint8_t>(codes[i / 4] >> 2 * (i % 4) & 3), scale);
  } else {
    for (std::int64_t i = 0; i < n; ++i) values[i] = Code::decode(codes[i], scale);
  }
}

}  // namespace portable
}  // namespace scape::detail
