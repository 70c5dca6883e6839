// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The x86 intrinsics of the host passes, chosen at compile time. Each function has the contract
//! and the bitwise results of its namesake in simd_portable.hpp, which other targets use.

#include <bit>
#include <cstdint>
#include <cstring>
#include <span>

#if defined(__SSE3__) || defined(__BMI2__)
#include <immintrin.h>
#elif defined(__SSE2__)
#include <emmintrin.h>  // a fraction of the former
#endif

#include <scape/config.hpp>
#include <scape/detail/host/simd_portable.hpp>

namespace scape::detail::simd {

#if defined(__SSE2__)

//! Returns a word whose bit l is values[l] > least, for 64 values that are aligned to 32 bytes.
SCAPE_ALWAYS_INLINE mask_word bits_above(std::int32_t const* values, std::int32_t least) noexcept {
  mask_word bits = 0;
#if defined(__AVX512F__) && !defined(__clang__)
  // Load 32 bytes at a time: the values may just have been stored at that width, and a wider load
  // would stall on those stores. Clang merges the two loads, so it takes the AVX2 path.
  auto const t = _mm512_set1_epi32(least);
  auto const half = [&](int l) {
    return _mm256_load_si256(reinterpret_cast<__m256i const*>(values + l));
  };
  for (int l = 0; l < 64; l += 16) {
    auto const low = _mm512_castsi256_si512(half(l));
    auto const x = _mm512_maskz_inserti64x4(0xff, low, half(l + 8), 1);
    bits |= mask_word{_mm512_cmpgt_epi32_mask(x, t)} << l;
  }
#elif defined(__AVX2__)
  auto const t = _mm256_set1_epi32(least);
  auto const above = [&](int l) {
    auto const* const x = reinterpret_cast<__m256i const*>(values + l);
    return _mm256_cmpgt_epi32(_mm256_load_si256(x), t);
  };
  // The pack instructions work within 128-bit halves, and this permutation restores the order.
  auto const order = _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7);
  for (int l = 0; l < 64; l += 32) {
    auto const low = _mm256_packs_epi32(above(l), above(l + 8));
    auto const high = _mm256_packs_epi32(above(l + 16), above(l + 24));
    auto const bytes = _mm256_permutevar8x32_epi32(_mm256_packs_epi16(low, high), order);
    bits |= mask_word{static_cast<unsigned>(_mm256_movemask_epi8(bytes))} << l;
  }
#else
  auto const t = _mm_set1_epi32(least);
  auto const above = [&](int l) {
    auto const* const x = reinterpret_cast<__m128i const*>(values + l);
    return _mm_cmpgt_epi32(_mm_load_si128(x), t);
  };
  for (int l = 0; l < 64; l += 16) {
    auto const low = _mm_packs_epi32(above(l), above(l + 4));
    auto const high = _mm_packs_epi32(above(l + 8), above(l + 12));
    auto const sixteen = static_cast<unsigned>(_mm_movemask_epi8(_mm_packs_epi16(low, high)));
    bits |= mask_word{sixteen} << l;
  }
#endif
  return bits;
}

#else
using portable::bits_above;
#endif

#if defined(__AVX2__)

//! Whether compress() and expand_add() are vectorized, and so can beat a loop over the set bits.
inline constexpr bool permutes_lanes = true;

//! A lookup table of the positions of the set bits in each of the 256 byte values.
struct byte_positions {
  alignas(16) std::uint16_t of[256][8] = {};
  //! ranks[byte][bit] is the number of set bits below `bit`, minus 8, if that bit is set, and
  //! otherwise 0. A negative entry thus marks a set bit.
  alignas(8) std::int8_t ranks[256][8] = {};
  constexpr byte_positions() noexcept {
    for (int byte = 0; byte < 256; ++byte) {
      for (std::uint16_t bit = 0, n = 0; bit < 8; ++bit) {
        if ((byte >> bit & 1) == 0) continue;
        ranks[byte][bit] = static_cast<std::int8_t>(n - 8);
        of[byte][n++] = bit;
      }
    }
  }
};
inline constexpr byte_positions positions;

inline void list_bits(std::span<mask_word const> words, std::uint16_t* list) noexcept {
  auto first = _mm_setzero_si128();
  auto const eight = _mm_set1_epi16(8);
  for (auto const& word : words) {
    for (int b = 0; b < 8; ++b) {
      std::uint64_t const byte = reinterpret_cast<unsigned char const*>(&word)[b];
      auto const set = _mm_load_si128(reinterpret_cast<__m128i const*>(positions.of[byte]));
      _mm_storeu_si128(reinterpret_cast<__m128i*>(list), _mm_add_epi16(first, set));
      list += std::popcount(byte);
      first = _mm_add_epi16(first, eight);
    }
  }
}

//! Calls f(mask byte, pointer to its eight floats) for each mask byte of a full window, and
//! prefetches the window after the next.
template <class Float, class F>
SCAPE_ALWAYS_INLINE void for_each_octet(mask_word const* words, Float* dense, F const& f) noexcept {
  auto const* const bytes = reinterpret_cast<unsigned char const*>(words);
  auto const ahead = reinterpret_cast<std::uintptr_t>(dense) + 2 * window_length * sizeof(float);
  for (std::size_t b = 0; b < window_length / 8; b += 2) {  // one cache line per iteration
    prefetch(reinterpret_cast<void const*>(ahead + 8 * b * sizeof(float)));
    f(bytes[b], dense + 8 * b);
    f(bytes[b + 1], dense + 8 * b + 8);
  }
}

inline void compress(mask_word const* words, float const* dense, float* packed) noexcept {
  for_each_octet(words, dense, [&packed](unsigned byte, float const* from) {
    auto const set = _mm_load_si128(reinterpret_cast<__m128i const*>(positions.of[byte]));
    _mm256_storeu_ps(packed,
                     _mm256_permutevar8x32_ps(_mm256_loadu_ps(from), _mm256_cvtepu16_epi32(set)));
    packed += std::popcount(byte);
  });
}

inline void expand_add(mask_word const* words, float const* packed, float* dense) noexcept {
  for_each_octet(words, dense, [&packed](unsigned byte, float* to) {
    // The permutation uses the low three bits of each table entry, and the blend uses its sign.
    auto const ranks = _mm256_cvtepi8_epi32(_mm_loadu_si64(positions.ranks[byte]));
    auto const old = _mm256_loadu_ps(to);
    auto const sums = _mm256_add_ps(old, _mm256_permutevar8x32_ps(_mm256_loadu_ps(packed), ranks));
    _mm256_storeu_ps(to, _mm256_blendv_ps(old, sums, _mm256_castsi256_ps(ranks)));
    packed += std::popcount(byte);
  });
}

SCAPE_ALWAYS_INLINE void expand_word(mask_word word, float const* packed, float* dense) noexcept {
  for (int i = 0; i < mask_word_bits; i += 8) {
    auto const byte = word >> i & 0xff;
    auto const ranks = _mm256_cvtepi8_epi32(_mm_loadu_si64(positions.ranks[byte]));
    auto const is_set = _mm256_castsi256_ps(_mm256_srai_epi32(ranks, 31));
    _mm256_storeu_ps(
        dense + i, _mm256_and_ps(_mm256_permutevar8x32_ps(_mm256_loadu_ps(packed), ranks), is_set));
    packed += std::popcount(byte);
  }
}

SCAPE_ALWAYS_INLINE void sum_octets(float const* terms, float* sums) noexcept {
  auto const twos = [terms](int i) {
    return _mm256_hadd_ps(_mm256_loadu_ps(terms + i), _mm256_loadu_ps(terms + i + 8));
  };
  auto const low = _mm256_hadd_ps(twos(0), twos(16)), high = _mm256_hadd_ps(twos(32), twos(48));
  _mm256_storeu_ps(sums, _mm256_add_ps(_mm256_permute2f128_ps(low, high, 0x20),
                                       _mm256_permute2f128_ps(low, high, 0x31)));
}

template <class Integer>
SCAPE_ALWAYS_INLINE __m256i broadcast(Integer x) noexcept {
  return _mm256_set1_epi32(static_cast<int>(x));
}

//! Loads the bit patterns of values[i] to values[i + 7]. Lanes at index `count` or above become 0.
SCAPE_ALWAYS_INLINE __m256i load_bits(float const* values, std::int64_t i,
                                      std::int64_t count) noexcept {
  auto const valid =
      _mm256_cmpgt_epi32(broadcast(count - i), _mm256_setr_epi32(0, 1, 2, 3, 4, 5, 6, 7));
  return _mm256_and_si256(_mm256_loadu_si256(reinterpret_cast<__m256i const*>(values + i)), valid);
}

inline std::uint32_t largest_magnitude(float const* values, std::int64_t count) noexcept {
  // The maximum is taken over bit patterns shifted left by one, which drops the signs.
  auto most = _mm256_setzero_si256();
  for (std::int64_t i = 0; i < count; i += vector_lanes) {
    most = _mm256_max_epu32(most, _mm256_slli_epi32(load_bits(values, i, count), 1));
    most = _mm256_max_epu32(most, _mm256_slli_epi32(load_bits(values, i + 8, count), 1));
  }
  auto half = _mm_max_epu32(_mm256_castsi256_si128(most), _mm256_extracti128_si256(most, 1));
  half = _mm_max_epu32(half, _mm_srli_si128(half, 8));
  half = _mm_max_epu32(half, _mm_srli_si128(half, 4));
  return static_cast<std::uint32_t>(_mm_cvtsi128_si32(half)) >> 1;
}

//! Dequantizes eight codes whose scale is finite into `to`, and returns the floats' bit patterns.
//! Only the top bit of each lane of `sign` is used.
template <class Code>
SCAPE_ALWAYS_INLINE __m256i store_decoded(__m256i magnitude, __m256i sign, __m256i zero,
                                          float* to) noexcept {
  auto bits = _mm256_slli_epi32(_mm256_add_epi32(magnitude, zero), Code::shift);
  bits = _mm256_or_si256(bits, _mm256_and_si256(sign, broadcast(0x80000000U)));
  bits = _mm256_sign_epi32(bits, magnitude);  // 0 where the magnitude is 0
  _mm256_storeu_si256(reinterpret_cast<__m256i*>(to), bits);
  return bits;
}

//! Returns the codes of eight floats in 16-bit lanes, and stores their dequantized values.
template <class Code>
SCAPE_ALWAYS_INLINE __m128i quantize_eight(__m256i bits, __m256i offset, __m256i zero,
                                           float* sent) noexcept {
  auto code = _mm256_and_si256(bits, broadcast(0x7fffffff));
  code = _mm256_srai_epi32(_mm256_add_epi32(code, offset), Code::shift);
  code = _mm256_max_epi32(code, _mm256_setzero_si256());
  if constexpr (Code::bits == 2) code = _mm256_min_epi32(code, broadcast(1));
  auto const sign = _mm256_srli_epi32(store_decoded<Code>(code, bits, zero, sent), 31);
  code = _mm256_or_si256(code, _mm256_slli_epi32(sign, Code::bits - 1));
  return _mm_packs_epi32(_mm256_castsi256_si128(code), _mm256_extracti128_si256(code, 1));
}

//! These two handle a window with an Inf or a NaN, which is rare, so they are compiled for size.
template <class Code>
[[gnu::flatten]] SCAPE_COLD std::uint32_t quantize_nonfinite(float const* values,
                                                             std::int64_t count,
                                                             std::uint8_t* codes,
                                                             float* sent) noexcept {
  return portable::quantize<Code>(values, count, codes, sent);
}
template <class Code>
[[gnu::flatten]] SCAPE_COLD void dequantize_nonfinite(std::uint8_t const* codes, std::int64_t n,
                                                      std::uint32_t scale, float* values) noexcept {
  portable::dequantize<Code>(codes, n, scale, values);
}

template <class Code>
std::uint32_t quantize(float const* values, std::int64_t count, std::uint8_t* codes,
                       float* sent) noexcept {
  auto const scale = portable::scale_of<Code>(values, count, largest_magnitude(values, count));
  if (scale == Code::nonfinite_scale) return quantize_nonfinite<Code>(values, count, codes, sent);
  auto const offset = broadcast(Code::offset(scale)), zero = broadcast(Code::zero(scale));
  for (std::int64_t i = 0; i < count; i += vector_lanes) {
    auto const low = quantize_eight<Code>(load_bits(values, i, count), offset, zero, sent + i);
    auto const high =
        quantize_eight<Code>(load_bits(values, i + 8, count), offset, zero, sent + i + 8);
    auto bytes = _mm_packus_epi16(low, high);
    if constexpr (Code::bits == 4) {
      auto const pairs = _mm_maddubs_epi16(bytes, _mm_set1_epi16(0x1001));  // even + 16 * odd
      bytes = _mm_packus_epi16(pairs, pairs);
    } else if constexpr (Code::bits == 2) {
      auto const pairs = _mm_maddubs_epi16(bytes, _mm_set1_epi16(0x0401));
      auto const fours = _mm_madd_epi16(pairs, _mm_set1_epi32(0x00100001));
      bytes = _mm_shuffle_epi8(fours, _mm_set1_epi32(0x0c080400));
    }
    std::memcpy(codes + i / 8 * Code::bits, &bytes, vector_lanes / 8 * Code::bits);
  }
  return scale;
}

template <class Code>
SCAPE_ALWAYS_INLINE void dequantize_eight(std::uint8_t const* codes, __m256i zero,
                                          float* values) noexcept {
  __m256i code;
  if constexpr (constexpr int b = Code::bits; b < 8) {
    std::uint32_t eight = 0;
    std::memcpy(&eight, codes, b);
    auto const shifts = _mm256_setr_epi32(0, b, 2 * b, 3 * b, 4 * b, 5 * b, 6 * b, 7 * b);
    code = _mm256_srlv_epi32(broadcast(eight), shifts);
  } else {
    code = _mm256_cvtepu8_epi32(_mm_loadu_si64(codes));
  }
  store_decoded<Code>(_mm256_and_si256(code, broadcast(Code::largest_code)),
                      _mm256_slli_epi32(code, 32 - Code::bits), zero, values);
}

template <class Code>
void dequantize(std::uint8_t const* codes, std::int64_t n, std::uint32_t scale,
                float* values) noexcept {
  if (scale == Code::nonfinite_scale) return dequantize_nonfinite<Code>(codes, n, scale, values);
  auto const zero = broadcast(Code::zero(scale));
  for (std::int64_t i = 0; i < n; i += vector_lanes, codes += vector_lanes / 8 * Code::bits) {
    dequantize_eight<Code>(codes, zero, values + i);
    dequantize_eight<Code>(codes + Code::bits, zero, values + i + 8);
  }
}

#else
inline constexpr bool permutes_lanes = false;
using portable::compress;
using portable::dequantize;
using portable::expand_add;
using portable::largest_magnitude;
using portable::list_bits;
using portable::quantize;
using portable::sum_octets;
#endif
using portable::expand_word;  // Only floats with AVX2 have a vector version.

}  // namespace scape::detail::simd
