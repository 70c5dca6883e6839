// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! 16-bit floats for the host. Conversions round to nearest even and keep NaN (made quiet),
//! infinities and denormals. They choose between values and never branch, so that loops over them
//! vectorise.

#include <cstdint>
#include <type_traits>

#include <scape/config.hpp>
#include <scape/detail/base/arrays.hpp>

namespace scape {

//! The upper half of a float: 8 exponent bits, 7 fraction bits.
struct bfloat16 {
  std::uint16_t bits = 0;
  bfloat16() = default;
  SCAPE_HOST_DEVICE explicit bfloat16(float x) noexcept {
    auto const u = detail::bit_cast<std::uint32_t>(x);
    if ((u & 0x7fffffffU) > 0x7f800000U) {
      bits = static_cast<std::uint16_t>((u >> 16) | 0x40U);
    } else {
      bits = static_cast<std::uint16_t>((u + 0x7fffU + ((u >> 16) & 1U)) >> 16);
    }
  }
  SCAPE_HOST_DEVICE explicit operator float() const noexcept {
    return detail::bit_cast<float>(static_cast<std::uint32_t>(bits) << 16);
  }
};

//! IEEE binary16: 5 exponent bits, 10 fraction bits.
struct float16 {
  std::uint16_t bits = 0;
  float16() = default;
  SCAPE_HOST_DEVICE explicit float16(float x) noexcept {
    auto const u = detail::bit_cast<std::uint32_t>(x);
    auto const sign = static_cast<std::uint16_t>((u >> 16) & 0x8000U);
    auto const magnitude = u & 0x7fffffffU;
    // Below 2^-14, adding 0.5 leaves a multiple of 2^-24.
    auto const tiny = detail::bit_cast<std::uint32_t>(detail::bit_cast<float>(magnitude) + 0.5F);
    auto half = (magnitude - 0x38000000U + 0xfffU + ((magnitude >> 13) & 1U)) >> 13;
    half = magnitude < 0x38800000U ? tiny - 0x3f000000U : half;
    half = magnitude >= 0x477ff000U ? 0x7c00U : half;  // 65520 and above round to infinity
    half = magnitude > 0x7f800000U ? 0x7e00U : half;
    bits = static_cast<std::uint16_t>(half | sign);
  }
  SCAPE_HOST_DEVICE explicit operator float() const noexcept {
    auto const sign = static_cast<std::uint32_t>(bits & 0x8000U) << 16;
    auto const magnitude = static_cast<std::uint32_t>(bits & 0x7fffU);
    // A denormal gets the exponent of 2^-14 and an implied 1, which is subtracted again.
    auto const smallest = magnitude < 0x400U ? 0x38800000U : 0U;
    auto exponent = magnitude >= 0x7c00U ? 0x70000000U : 0x38000000U;
    exponent = smallest != 0 ? smallest : exponent;
    auto const value =
        detail::bit_cast<float>((magnitude << 13) + exponent) - detail::bit_cast<float>(smallest);
    return detail::bit_cast<float>(detail::bit_cast<std::uint32_t>(value) | sign);
  }
};

namespace detail {

template <class T>
inline constexpr bool is_16_bit_float = std::is_same_v<T, float16> || std::is_same_v<T, bfloat16>;
//! Whether the largest value is 65504.
template <class T>
inline constexpr bool has_half_range = std::is_same_v<T, float16>;
//! Of weights and gradients.
template <class T>
inline constexpr bool is_real = std::is_same_v<T, float> || is_16_bit_float<T>;

}  // namespace detail

//! A span, vector or array of float or of a 16-bit float, CUDA's included. For CUDA also a
//! thrust::device_vector or cuda::std::span of them.
template <class R>
concept real_range = detail::array_like<R> && detail::is_real<detail::value_of<R>>;

}  // namespace scape
