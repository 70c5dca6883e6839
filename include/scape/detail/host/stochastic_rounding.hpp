// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Stochastic rounding to bfloat16 with x86 intrinsics. Compilers' own vector code for
//! rounded_sum() takes twice as long, mostly to guard each element against an overflow.

#include <cstdint>

#include <scape/detail/arithmetic/damping.hpp>
#include <scape/detail/host/simd.hpp>
#include <scape/float16.hpp>

namespace scape::detail::simd {

//! Stochastically rounds a prefix of the n values to bfloat16, and returns its length. With `Adds`,
//! to[i] becomes add_scaled(c, values[i], to[i], counter + i), and otherwise the damped_element()
//! of values[i]. It stops before a partial vector or a huge or non-finite value; the caller handles
//! the rest.
template <bool Adds>
std::int64_t round_leading([[maybe_unused]] float c, [[maybe_unused]] float const* values,
                           [[maybe_unused]] bfloat16* to, [[maybe_unused]] std::int64_t n,
                           [[maybe_unused]] std::uint32_t counter) noexcept {
  std::int64_t i = 0;
#if defined(__AVX2__) && defined(__FMA__)
  auto counters = _mm256_add_epi32(broadcast(counter), _mm256_setr_epi32(0, 1, 2, 3, 4, 5, 6, 7));
  auto const round_eight = [&](std::int64_t first, __m256i& bits) {
    auto x = _mm256_loadu_ps(values + first);
    __m256i hash;
    if constexpr (Adds) {
      auto const old =
          _mm256_cvtepu16_epi32(_mm_loadu_si128(reinterpret_cast<__m128i*>(to + first)));
      x = _mm256_fmadd_ps(_mm256_set1_ps(c), x, _mm256_castsi256_ps(_mm256_slli_epi32(old, 16)));
      hash = _mm256_xor_si256(counters, _mm256_srli_epi32(counters, 16));
      hash = _mm256_mullo_epi32(hash, broadcast(first_scrambler));
      hash = _mm256_xor_si256(hash, _mm256_srli_epi32(hash, 15));
      hash = _mm256_mullo_epi32(hash, broadcast(second_scrambler));
    } else {
      hash = _mm256_mullo_epi32(counters, broadcast(weight_noise::multiplier));
      hash = _mm256_mullo_epi32(counters, _mm256_add_epi32(hash, broadcast(1)));
    }
    counters = _mm256_add_epi32(counters, broadcast(8));
    bits = _mm256_castps_si256(x);
    return _mm256_srli_epi32(_mm256_add_epi32(bits, _mm256_srli_epi32(hash, 16)), 16);
  };
  for (; i + 16 <= n; i += 16) {
    __m256i a, b;
    auto const low = round_eight(i, a), high = round_eight(i + 8, b);
    // Doubling drops the signs. A magnitude of 2^127 or more then has its top 7 bits set.
    auto const larger = _mm256_max_epu32(_mm256_add_epi32(a, a), _mm256_add_epi32(b, b));
    auto const huge =
        _mm256_cmpeq_epi32(_mm256_or_si256(larger, broadcast(0x1ffffff)), broadcast(-1));
    if (_mm256_movemask_epi8(huge) != 0) break;
    _mm256_storeu_si256(reinterpret_cast<__m256i*>(to + i),
                        _mm256_permute4x64_epi64(_mm256_packus_epi32(low, high), 0xd8));
  }
#endif
  return i;
}

}  // namespace scape::detail::simd
