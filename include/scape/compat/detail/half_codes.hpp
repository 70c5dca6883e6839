// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! IEEE binary16 on the wire, for sparse_optimizer's `Wire` parameter.

#include <cstdint>

#include <scape/config.hpp>
#include <scape/float16.hpp>
#include <scape/wire.hpp>

namespace scape::detail {

//! Finite values saturate, and error feedback keeps the rest.
struct float16_code {
  using type = std::uint16_t;
  static constexpr int bits = 16;
  static constexpr int shift = 13;
  static constexpr bool scaled = false;
  SCAPE_HOST_DEVICE static constexpr std::uint32_t scale_of(std::uint32_t) noexcept { return 0; }
  SCAPE_HOST_DEVICE static std::uint16_t encode(float x, std::uint32_t) noexcept {
    constexpr std::uint16_t sign = 0x8000, infinity = 0x7c00;
    auto const code = float16(x).bits;
    bool const overflows = (code & ~sign) == infinity && magnitude_bits(x) < infinity_bits;
    return overflows ? static_cast<std::uint16_t>(code - 1) : code;
  }
  SCAPE_HOST_DEVICE static float decode(std::uint16_t code, std::uint32_t) noexcept {
    float16 half;
    half.bits = code;
    return static_cast<float>(half);
  }
};

//! In place of wire_codes, for messages with the shape of wire::bfloat16.
struct half_codes {
  template <class F>
  static decltype(auto) with(wire, F const& f) {
    return f(float16_code{});
  }
};

}  // namespace scape::detail
