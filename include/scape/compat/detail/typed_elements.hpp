// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What the passes over plain arrays of packed values do with one element.

#include <cmath>
#include <cstdint>
#include <type_traits>

#include <scape/config.hpp>
#include <scape/float16.hpp>
#include <scape/wire.hpp>

namespace scape::detail {

//! 16-bit floats are summed in float and rounded once.
template <class T>
using sum_type = std::conditional_t<is_16_bit_float<T>, float, T>;

//! The largest magnitude that a rank sends as a 16-bit float: the power of two that keeps the sum
//! over the ranks finite.
template <class Wire>
[[nodiscard]] float largest_sent(int ranks) noexcept {
  constexpr double largest = has_half_range<Wire> ? 65504 : 0x1.fep127;
  return std::ldexp(1.0F, std::ilogb(largest / ranks));
}

template <class T>
struct gather_element {
  T const* dense;
  T* packed;
  SCAPE_HOST_DEVICE void operator()(std::int64_t element, std::int64_t r) const noexcept {
    packed[r] = dense[element];
  }
};

template <class From, class To>
struct convert_element {
  From const* from;
  To* to;
  SCAPE_HOST_DEVICE void operator()(std::int64_t i) const noexcept {
    to[i] = static_cast<To>(from[i]);
  }
};

template <class Gradient>
struct accumulate_element {
  Gradient const* gradient;
  float* residual;
  float coefficient;
  SCAPE_HOST_DEVICE void operator()(std::int64_t i) const noexcept {
    residual[i] = fmadd(coefficient, static_cast<float>(gradient[i]), residual[i]);
  }
};

//! Moves an element out of the residual, so that sent + residual stays exact.
template <class Wire>
struct split_element {
  float* residual;
  Wire* packed;
  float limit;
  SCAPE_HOST_DEVICE void operator()(std::int64_t element, std::int64_t r) const noexcept {
    auto const u = residual[element];
    auto sent = u;
    if (is_16_bit_float<Wire> && magnitude_bits(u) < infinity_bits && std::fabs(u) > limit) {
      // Where floats are further apart than the limit, no part of u can be taken off exactly.
      sent = std::copysign(std::fabs(u) * 0x1p-24F < limit ? limit : 0.0F, u);
    }
    packed[r] = static_cast<Wire>(sent);
    residual[element] = rest_of(u, static_cast<float>(packed[r]));
  }
};

template <class Wire>
struct return_element {
  float* residual;
  Wire const* packed;
  SCAPE_HOST_DEVICE void operator()(std::int64_t element, std::int64_t r) const noexcept {
    residual[element] += static_cast<float>(packed[r]);
  }
};

//! Adds `count` rows to the sums in order; if `fresh`, the first row replaces them.
template <class T>
struct sum_element {
  T const* rows;
  std::int64_t length;
  std::int64_t count;
  bool fresh;
  sum_type<T>* sums;
  SCAPE_HOST_DEVICE void operator()(std::int64_t i) const noexcept {
    auto sum = fresh ? static_cast<sum_type<T>>(rows[i]) : sums[i];
    for (std::int64_t row = fresh ? 1 : 0; row < count; ++row) {
      sum = static_cast<sum_type<T>>(sum + static_cast<sum_type<T>>(rows[row * length + i]));
    }
    sums[i] = sum;
  }
};

}  // namespace scape::detail
