// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Feature macros (all SCAPE_*) and the one multiply-add every backend shares.

#if (defined(_MSVC_LANG) ? _MSVC_LANG : __cplusplus) < 201709L
#include <scape needs C++20: compile with -std=c++20>  // the one line that compilers then print
#endif

#include <cmath>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <type_traits>

#if defined(__CUDACC__)
#define SCAPE_HOST_DEVICE __host__ __device__
#else
#define SCAPE_HOST_DEVICE
#endif

#if defined(__GNUC__) || defined(__clang__)
#define SCAPE_RESTRICT __restrict__
#define SCAPE_ALWAYS_INLINE inline __attribute__((always_inline))
//! For error paths and first steps: compiled once and for size, which is quicker. Never for a
//! function that is called unconditionally, as all code after that call would count as cold too.
#define SCAPE_COLD __attribute__((cold, noinline))
//! For a function with many callers, none in an inner loop: its copies would compile slowly.
//! Also for one that uses a thread_local and may run while an exception is handled: GCC 16.2 with
//! -fPIC can move that lookup into the landing pad, where it overwrites the exception's address.
#define SCAPE_NOINLINE __attribute__((noinline))
#elif defined(_MSC_VER)
#define SCAPE_RESTRICT __restrict
#define SCAPE_ALWAYS_INLINE __forceinline
#define SCAPE_COLD __declspec(noinline)
#define SCAPE_NOINLINE __declspec(noinline)
#else
#define SCAPE_RESTRICT
#define SCAPE_ALWAYS_INLINE inline
#define SCAPE_COLD
#define SCAPE_NOINLINE
#endif

//! These two apply to the host's copy of a function that kernels call too. On the device, a call
//! would cost registers.
#if defined(__CUDA_ARCH__)
#define SCAPE_HOST_COLD
#define SCAPE_HOST_NOINLINE
#else
#define SCAPE_HOST_COLD SCAPE_COLD
#define SCAPE_HOST_NOINLINE SCAPE_NOINLINE
#endif

namespace scape {

//! One word of a packed mask: bit i of word w is element 64 w + i.
using mask_word = std::uint64_t;
inline constexpr std::int64_t mask_word_bits = 64;

//! Number of mask words that hold `bits` bits.
SCAPE_HOST_DEVICE constexpr std::int64_t mask_words(std::int64_t bits) noexcept {
  return (bits + mask_word_bits - 1) / mask_word_bits;
}

namespace detail {

//! Asks for the cache line at p, which need not exist.
SCAPE_ALWAYS_INLINE void prefetch(void const* p) noexcept {
#if defined(__GNUC__) || defined(__clang__)
  __builtin_prefetch(p);
#else
  static_cast<void>(p);
#endif
}

}  // namespace detail

//! Asks for the cache lines of p[0] ... p[63]. A statistic with a member `prefetch(i)` that does so
//! for its arrays at i is read faster when they are larger than the caches; i + 63 is in range.
template <class T>
SCAPE_ALWAYS_INLINE void prefetch_word(T const* p) noexcept {
  auto const* const bytes = reinterpret_cast<char const*>(p);
  for (std::size_t i = 0; i < 64 * sizeof(T); i += 64) detail::prefetch(bytes + i);
}

namespace detail {

//! A signed count or index, as containers take it.
SCAPE_HOST_DEVICE constexpr std::size_t at(std::int64_t i) noexcept {
  return static_cast<std::size_t>(i);
}

//! std::bit_cast that device code may call without a compiler flag.
template <class To, class From>
requires(sizeof(To) == sizeof(From) && std::is_trivially_copyable_v<To> &&
         std::is_trivially_copyable_v<From>) SCAPE_HOST_DEVICE constexpr To
    bit_cast(From const& from) noexcept {
  return __builtin_bit_cast(To, from);
}

//! On the host. Constant for each translation unit, as its compiler flags decide.
#if defined(__FMA__) || defined(__ARM_FEATURE_FMA)
constexpr bool has_fused_multiply_add = true;
#else
constexpr bool has_fused_multiply_add = false;
#endif

//! a * b + c, rounded once where the target has a fused multiply-add and twice elsewhere. Every
//! product that feeds a sum goes through here, so the compiler has no contraction left to choose
//! and two loops over the same functor give the same bits.
template <std::floating_point Real>
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE Real fmadd(Real a, Real b, Real c) noexcept {
#if defined(__CUDA_ARCH__) || defined(__FMA__) || defined(__ARM_FEATURE_FMA)
  return std::fma(a, b, c);
#else
  return a * b + c;
#endif
}

}  // namespace detail
}  // namespace scape
