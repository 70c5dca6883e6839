// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! IEEE 754's maximumNumber, computed with integer operations so that it stays correct under
//! -ffast-math.

#include <concepts>
#include <cstdint>
#include <limits>
#include <type_traits>

#include <scape/config.hpp>

namespace scape::detail {

template <class Real>
struct ordered_bits {
  using type = std::conditional_t<sizeof(Real) == 4, std::int32_t, std::int64_t>;
  static constexpr type magnitude = std::numeric_limits<type>::max();
  static constexpr int fraction_bits = std::numeric_limits<Real>::digits - 1;
  static constexpr type infinity = magnitude >> fraction_bits << fraction_bits;
  static constexpr type nan_key = std::numeric_limits<type>::min();

  //! Maps x to an integer that sorts like x. All NaNs share the lowest key, and -0 is below +0.
  static constexpr type key(Real x) noexcept {
    auto const bits = bit_cast<type>(x);
    return (bits & magnitude) > infinity ? nan_key : mirrored(bits);
  }
  //! The inverse of key(). For the key of NaN, it returns CUDA's canonical NaN.
  static constexpr Real value(type key) noexcept {
    return bit_cast<Real>(key == nan_key ? magnitude : mirrored(key));
  }

 private:
  static constexpr type mirrored(type bits) noexcept { return bits < 0 ? bits ^ magnitude : bits; }
};

template <class Real>
[[nodiscard]] constexpr Real maximum_number(Real a, Real b) noexcept {
  if constexpr (std::same_as<Real, float> || std::same_as<Real, double>) {
    using order = ordered_bits<Real>;
    auto const x = order::key(a), y = order::key(b);
    return order::value(x < y ? y : x);
  } else if constexpr (sizeof(Real) <= sizeof(float)) {
    return static_cast<Real>(maximum_number(static_cast<float>(a), static_cast<float>(b)));
  } else {  // wider types: rounding to double keeps NaN, sign and order, but may create ties
    using order = ordered_bits<double>;
    auto const x = order::key(static_cast<double>(a)), y = order::key(static_cast<double>(b));
    if (x != y) return x < y ? b : a;
    return x == order::nan_key ? static_cast<Real>(order::value(x)) : a < b ? b : a;
  }
}

}  // namespace scape::detail
