// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The two matrix products of damping, for tile_rows rows of floats at a time. Lengths are
//! multiples of basis_shape::column_unit. Results are bitwise identical on all instruction sets
//! that have a fused multiply-add.

#include <array>
#include <cstdint>
#include <cstring>

#include <scape/detail/arithmetic/damping.hpp>
#include <scape/detail/host/simd.hpp>

namespace scape::detail {

//! Rows per tile. Each row needs four vector accumulators, so three rows use 12 of AVX2's 16
//! registers.
inline constexpr int tile_rows = 3;

template <class T>
using by_tile_row = std::array<T, tile_rows>;
using tile_factors = by_tile_row<std::array<float, max_damping>>;

//! A prefetcher that advances by `step` bytes per call. Inner loops call it so that loading the
//! next rows overlaps with the arithmetic on the current ones.
struct read_ahead {
  std::uintptr_t address = 0, step = 0;

  SCAPE_ALWAYS_INLINE void operator()() noexcept {
    prefetch(reinterpret_cast<void const*>(address += step));  // NOLINT(*-no-int-to-ptr)
  }
  //! Prefetches the next `bytes` bytes all at once.
  SCAPE_ALWAYS_INLINE void fetch(std::size_t bytes) noexcept {
    read_ahead lines{address, 64};
    for (address += bytes; lines.address < address;) lines();
  }
};

//! A view of `count` rows of floats that start `stride` elements apart.
struct strided_rows {
  float const* data;
  std::int64_t stride;
  int count;
};

//! Sixteen floats in registers.
struct float_lanes {
#if defined(__AVX2__) && defined(__FMA__)
  __m256 low, high;

  SCAPE_ALWAYS_INLINE static float_lanes load(float const* from) noexcept {
    return {_mm256_loadu_ps(from), _mm256_loadu_ps(from + 8)};
  }
  //! Loads eight floats into both halves. The empty asm keeps them in a register; GCC would
  //! otherwise reload them for every use.
  SCAPE_ALWAYS_INLINE static float_lanes load_half(float const* from) noexcept {
    auto half = _mm256_loadu_ps(from);
#if defined(__GNUC__) && !defined(__CUDACC__)
    asm("" : "+x"(half));
#endif
    return {half, half};
  }
  SCAPE_ALWAYS_INLINE static float_lanes all(float x) noexcept {
    return {_mm256_set1_ps(x), _mm256_set1_ps(x)};
  }
  SCAPE_ALWAYS_INLINE void store(float* to) const noexcept {
    _mm256_storeu_ps(to, low);
    _mm256_storeu_ps(to + 8, high);
  }
  SCAPE_ALWAYS_INLINE void store_half(float* to) const noexcept { _mm256_storeu_ps(to, low); }
  SCAPE_ALWAYS_INLINE void scale(float x) noexcept {
    low = _mm256_mul_ps(low, _mm256_set1_ps(x));
    high = _mm256_mul_ps(high, _mm256_set1_ps(x));
  }
  SCAPE_ALWAYS_INLINE void add_to(float* sums, float x) const noexcept {
    _mm256_storeu_ps(sums, _mm256_fmadd_ps(_mm256_set1_ps(x), low, _mm256_loadu_ps(sums)));
    _mm256_storeu_ps(sums + 8, _mm256_fmadd_ps(_mm256_set1_ps(x), high, _mm256_loadu_ps(sums + 8)));
  }
  template <bool High>
  SCAPE_ALWAYS_INLINE void add_half(float_lanes const& a, float_lanes const& b) noexcept {
    if constexpr (High) {
      high = _mm256_fmadd_ps(a.high, b.high, high);
    } else {
      low = _mm256_fmadd_ps(a.low, b.low, low);
    }
  }
  [[nodiscard]] SCAPE_ALWAYS_INLINE float sum() const noexcept {
    auto const eight = _mm256_add_ps(low, high);
    auto const four = _mm_add_ps(_mm256_castps256_ps128(eight), _mm256_extractf128_ps(eight, 1));
    auto const two = _mm_add_ps(four, _mm_movehl_ps(four, four));
    return _mm_cvtss_f32(_mm_add_ss(two, _mm_movehdup_ps(two)));
  }
#else
  std::array<float, projection_lanes> lanes;

  SCAPE_ALWAYS_INLINE static float_lanes load(float const* from) noexcept {
    float_lanes result;
    std::memcpy(&result, from, sizeof(result));
    return result;
  }
  SCAPE_ALWAYS_INLINE static float_lanes load_half(float const* from) noexcept {
    float_lanes result;
    for (std::size_t l = 0; l < 8; ++l) result.lanes[l] = result.lanes[l + 8] = from[l];
    return result;
  }
  SCAPE_ALWAYS_INLINE static float_lanes all(float x) noexcept {
    float_lanes result;
    result.lanes.fill(x);
    return result;
  }
  SCAPE_ALWAYS_INLINE void store(float* to) const noexcept { std::memcpy(to, this, sizeof(*this)); }
  SCAPE_ALWAYS_INLINE void store_half(float* to) const noexcept {
    std::memcpy(to, this, sizeof(*this) / 2);
  }
  SCAPE_ALWAYS_INLINE void scale(float x) noexcept {
    for (auto& lane : lanes) lane *= x;
  }
  SCAPE_ALWAYS_INLINE void add_to(float* sums, float x) const noexcept {
    for (std::size_t l = 0; l < lanes.size(); ++l) sums[l] = fmadd(x, lanes[l], sums[l]);
  }
  template <bool High>
  SCAPE_ALWAYS_INLINE void add_half(float_lanes const& a, float_lanes const& b) noexcept {
    for (std::size_t l = High ? 8 : 0; l < (High ? 16 : 8); ++l)
      lanes[l] = fmadd(a.lanes[l], b.lanes[l], lanes[l]);
  }
  [[nodiscard]] float sum() const noexcept {
    auto terms = lanes;
    for (auto half = terms.size() / 2; half > 0; half /= 2) {
      for (std::size_t l = 0; l < half; ++l) terms[l] += terms[l + half];
    }
    return terms[0];
  }
#endif
};

//! One float_lanes per row of a tile. They are separate members because -O2 would not keep an array
//! in registers.
struct tile_lanes {
  float_lanes a, b, c;

  template <class Rows>
  SCAPE_ALWAYS_INLINE static tile_lanes load(Rows const& rows, std::int64_t j) noexcept {
    return {float_lanes::load(&rows[0][at(j)]), float_lanes::load(&rows[1][at(j)]),
            float_lanes::load(&rows[2][at(j)])};
  }
  SCAPE_ALWAYS_INLINE static tile_lanes load_half(by_tile_row<float const*> const& rows,
                                                  std::int64_t j) noexcept {
    return {float_lanes::load_half(rows[0] + j), float_lanes::load_half(rows[1] + j),
            float_lanes::load_half(rows[2] + j)};
  }
  template <class Rows>
  SCAPE_ALWAYS_INLINE void store(Rows& rows, std::int64_t j) const noexcept {
    a.store(&rows[0][at(j)]);
    b.store(&rows[1][at(j)]);
    c.store(&rows[2][at(j)]);
  }
  SCAPE_ALWAYS_INLINE void scale(float x) noexcept {
    a.scale(x);
    b.scale(x);
    c.scale(x);
  }
  //! Adds x times the lanes to the rows' elements from j on.
  SCAPE_ALWAYS_INLINE void add_to(by_tile_row<float*> const& rows, std::int64_t j,
                                  float x) const noexcept {
    a.add_to(rows[0] + j, x);
    b.add_to(rows[1] + j, x);
    c.add_to(rows[2] + j, x);
  }
  SCAPE_ALWAYS_INLINE void add_sums(tile_factors& to, std::size_t k) const noexcept {
    to[0][k] += a.sum();
    to[1][k] += b.sum();
    to[2][k] += c.sum();
  }
  //! Accumulates x * shared in the low or the high eight lanes. Working on one half at a time lets
  //! the operands fit in the registers that the accumulators leave free.
  template <bool High>
  SCAPE_ALWAYS_INLINE void add_half(tile_lanes const& x, float const* shared) noexcept {
    auto const u = float_lanes::load_half(shared + (High ? 8 : 0));
    a.add_half<High>(x.a, u);
    b.add_half<High>(x.b, u);
    c.add_half<High>(x.c, u);
  }
};

//! sums[i][k] += the sum over j < n of x[i][j] * basis[k][j]. Basis rows are read in pairs, so a
//! basis with an odd count needs a padding row.
SCAPE_NOINLINE inline read_ahead project_tile(by_tile_row<float const*> x, strided_rows basis,
                                              std::int64_t n, tile_factors& sums,
                                              read_ahead ahead) noexcept {
  for (std::int64_t k = 0; k < basis.count; k += 2) {
    tile_lanes even = {}, odd = {};
    auto const *const u = basis.data + k * basis.stride, *const v = u + basis.stride;
    for (std::int64_t j = 0; j < n; j += projection_lanes) {
      auto const low = tile_lanes::load_half(x, j);
      even.add_half<false>(low, u + j);
      odd.add_half<false>(low, v + j);
      ahead();
      auto const high = tile_lanes::load_half(x, j + projection_lanes / 2);
      even.add_half<true>(high, u + j);
      odd.add_half<true>(high, v + j);
    }
    even.add_sums(sums, at(k));
    odd.add_sums(sums, at(k + 1));
  }
  return ahead;
}

//! out[i][j] = scale * (x[i][j] + the sum over k of factors[i][k] * terms[k][j]), for j < n. `out`
//! may be the same as `x`. With `Adds`, that product is added to out[i][j], as by add_scaled().
template <bool Adds = false>
SCAPE_NOINLINE read_ahead combine_tile(by_tile_row<float const*> x, tile_factors const& factors,
                                       strided_rows terms, std::int64_t n, by_tile_row<float*> out,
                                       read_ahead ahead, float scale = 1) noexcept {
  for (std::int64_t j = 0; j < n; j += basis_shape::column_unit) {
    auto left = tile_lanes::load(x, j), right = tile_lanes::load(x, j + projection_lanes);
    for (int k = 0; k < terms.count; ++k) {
      auto const* const u = terms.data + k * terms.stride + j;
      tile_lanes const f{float_lanes::all(factors[0][at(k)]), float_lanes::all(factors[1][at(k)]),
                         float_lanes::all(factors[2][at(k)])};
      left.add_half<false>(f, u);
      left.add_half<true>(f, u);
      right.add_half<false>(f, u + projection_lanes);
      right.add_half<true>(f, u + projection_lanes);
      ahead();
    }
    if constexpr (Adds) {
      left.add_to(out, j, scale);
      right.add_to(out, j + projection_lanes, scale);
    } else {
      if (scale != 1) {
        left.scale(scale);
        right.scale(scale);
      }
      left.store(out, j);
      right.store(out, j + projection_lanes);
    }
  }
  return ahead;
}

}  // namespace scape::detail
