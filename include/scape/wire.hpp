// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! How values travel between ranks. Whoever rounds a value keeps what that left out and sends it
//! later, so a few bits are enough.

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <stdexcept>
#include <string>
#include <string_view>

#include <scape/config.hpp>
#include <scape/float16.hpp>

namespace scape {

//! Bits per value: 32, 16, 8, 4 or 2. float4 has a sign and one of seven powers of two, float8 a
//! sign, 5 exponent and 2 fraction bits; both count down from the largest value of a window.
//! ternary has a sign and the one power of two that fits a window best.
enum class wire : std::uint8_t { float32, bfloat16, float8, float4, ternary = 5 };

namespace detail {

//! The formats' names, indexed by the enumerators' values. No format has the value 4.
inline constexpr std::array<std::string_view, 6> wire_names{"float32", "bfloat16", "float8",
                                                            "float4",  "",         "ternary"};

//! "float32, ... or ternary", for error messages.
[[nodiscard]] inline std::string wire_list() {
  std::string list(wire_names.front());
  for (std::size_t i = 1; i < wire_names.size(); ++i) {
    if (wire_names[i].empty()) continue;
    list.append(i + 1 < wire_names.size() ? ", " : " or ").append(wire_names[i]);
  }
  return list;
}

}  // namespace detail

[[nodiscard]] constexpr std::string_view wire_name(wire format) noexcept {
  return detail::wire_names[static_cast<std::size_t>(format)];
}

namespace detail {

//! Elements of the flat vector that share a scale, however many of them are sent; whole mask words.
inline constexpr std::int64_t window_length = 512;
inline constexpr std::int64_t window_words = window_length / mask_word_bits;

[[nodiscard]] SCAPE_HOST_DEVICE constexpr std::int64_t window_count(
    std::int64_t elements) noexcept {
  return (elements + window_length - 1) / window_length;
}

//! The magnitude of x as a number that grows with it; NaN is beyond infinity.
[[nodiscard]] SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE std::uint32_t magnitude_bits(float x) noexcept {
  return bit_cast<std::uint32_t>(x) & 0x7fffffffU;
}
inline constexpr std::uint32_t infinity_bits = 0x7f800000U;
//! By its bits: compilers may take std::isfinite for true (-ffast-math).
[[nodiscard]] inline bool is_finite(float x) noexcept { return magnitude_bits(x) < infinity_bits; }
[[nodiscard]] SCAPE_HOST_DEVICE inline bool is_finite(double x) noexcept {
  return (bit_cast<std::uint64_t>(x) & 0x7fffffffffffffffU) < 0x7ff0000000000000U;
}

//! The exponent field of 2^103, half the last place of the largest float. Adding less than that
//! makes no float overflow. Values that would round to it or more are rounded toward zero instead,
//! so that rounding does not make a sum overflow either.
inline constexpr std::uint32_t truncated_exponent = 127 + 103;

// A code says how a wire format stores one value, on the host and on the device:
//   type, bits         2, 4, 8, 16 or 32; only float32 has 32, and only scaled codes have 4 or 2
//   shift              fraction bits of a float that are not sent
//   scaled             whether a window's values share a scale byte; then it is a scaled_code
//   encode, decode     u - decode(encode(u)) must be exact in float, and Inf and NaN must arrive

struct float32_code {
  using type = float;
  static constexpr int bits = 32;
  static constexpr int shift = 0;
  static constexpr bool scaled = false;
  SCAPE_HOST_DEVICE static constexpr std::uint32_t scale_of(std::uint32_t) noexcept { return 0; }
  SCAPE_HOST_DEVICE static float encode(float x, std::uint32_t) noexcept { return x; }
  SCAPE_HOST_DEVICE static float decode(float x, std::uint32_t) noexcept { return x; }
};

struct bfloat16_code {
  using type = std::uint16_t;
  static constexpr int bits = 16;
  static constexpr int shift = 16;
  static constexpr bool scaled = false;
  SCAPE_HOST_DEVICE static constexpr std::uint32_t scale_of(std::uint32_t) noexcept { return 0; }
  SCAPE_HOST_DEVICE static std::uint16_t encode(float x, std::uint32_t) noexcept {
    constexpr std::uint32_t first = (truncated_exponent << 23) - 0x8000U;
    auto const u = bit_cast<std::uint32_t>(x);
    auto const nearest = u + 0x7fffU + (u >> 16 & 1U);
    auto const cut = magnitude_bits(x) > infinity_bits ? u | 0x400000U : u;  // NaN stays one
    return static_cast<std::uint16_t>((magnitude_bits(x) < first ? nearest : cut) >> 16);
  }
  SCAPE_HOST_DEVICE static float decode(std::uint16_t code, std::uint32_t) noexcept {
    return bit_cast<float>(std::uint32_t{code} << 16);
  }
};

//! A sign and `Magnitude` bits: 0 is 0, and the others are the floats with `Fraction` fraction bits
//! that end at the largest exponent of the window, which is its scale (as a float's exponent field;
//! 255 where a value is infinite or NaN). Values below the smallest one are sent as 0 and wait, as
//! do all finite values at scale 255.
template <int Fraction, int Magnitude>
struct scaled_code {
  using type = std::uint8_t;
  static constexpr int bits = Magnitude + 1;
  static constexpr bool scaled = true;

  //! `largest`: magnitude_bits of the largest value.
  SCAPE_HOST_DEVICE static std::uint32_t scale_of(std::uint32_t largest) noexcept {
    constexpr std::uint32_t least = 1U << (Magnitude - Fraction);  // so that no code is a denormal
    auto const exponent = rounded(largest) >> Fraction;
    auto const finite = exponent < least ? least : exponent > 254 ? 254 : exponent;
    return largest >= infinity_bits ? nonfinite_scale : finite;
  }
  //! `scale` is that of a value at least as large as x.
  SCAPE_HOST_DEVICE static std::uint8_t encode(float x, std::uint32_t scale) noexcept {
    auto const code = static_cast<std::int32_t>(magnitude_bits(x) + offset(scale)) >> shift;
    auto const magnitude = code < 0 ? 0 : code;
    auto const sign = bit_cast<std::uint32_t>(x) >> 31 << Magnitude;
    return static_cast<std::uint8_t>(magnitude == 0 ? 0U
                                                    : static_cast<std::uint32_t>(magnitude) | sign);
  }
  SCAPE_HOST_DEVICE static float decode(std::uint8_t code, std::uint32_t scale) noexcept {
    auto const magnitude = code & static_cast<std::uint32_t>(largest_code);
    auto const sign = std::uint32_t{code} >> Magnitude << 31;
    auto const finite = sign | (magnitude + zero(scale)) << shift;
    return bit_cast<float>(magnitude == 0 ? 0U : scale == nonfinite_scale ? 0x7fc00000U : finite);
  }

  static constexpr std::uint32_t nonfinite_scale = 255;
  static constexpr int shift = 23 - Fraction;
  static constexpr std::int32_t largest_code = (1 << Magnitude) - 1;

  //! To the nearest float with `Fraction` fraction bits, its upper bits alone.
  SCAPE_HOST_DEVICE static std::uint32_t rounded(std::uint32_t magnitude) noexcept {
    return (magnitude + (1U << (shift - 1))) >> shift;
  }
  //! Added to magnitude_bits, it leaves the code in the bits from `shift` on.
  SCAPE_HOST_DEVICE static std::uint32_t offset(std::uint32_t scale) noexcept {
    auto const half = scale < truncated_exponent ? 1U << (shift - 1) : 0U;
    return scale == nonfinite_scale ? (1U << shift) - infinity_bits : half - (zero(scale) << shift);
  }
  //! What code 0 would stand for.
  SCAPE_HOST_DEVICE static std::uint32_t zero(std::uint32_t scale) noexcept {
    return ((scale + 1) << Fraction) - (1U << Magnitude);
  }
};
using float8_code = scaled_code<2, 7>;
using float4_code = scaled_code<0, 3>;

//! 0 or ±2^scale, whichever is nearer. Large values saturate, and error feedback keeps the rest.
struct ternary_code : scaled_code<0, 1> {
  static constexpr std::uint32_t candidates = 4;  //!< scales, from scale_of() downward

  //! The power of two above the largest value, or below it where values are rounded toward zero.
  SCAPE_HOST_DEVICE static std::uint32_t scale_of(std::uint32_t largest) noexcept {
    auto const exponent = largest >> 23;
    if (exponent + 1 >= truncated_exponent) return exponent;
    return (exponent < candidates ? candidates : exponent) + 1;  // so that no denormal is sent
  }
  SCAPE_HOST_DEVICE static std::uint32_t offset(std::uint32_t scale) noexcept {
    return ((scale < truncated_exponent ? 2U : 1U) - scale) << 23;
  }
  SCAPE_HOST_DEVICE static std::uint8_t encode(float x, std::uint32_t scale) noexcept {
    bool const is_sent = static_cast<std::int32_t>(magnitude_bits(x) + offset(scale)) >> 23 > 0;
    return static_cast<std::uint8_t>(is_sent ? 1U | bit_cast<std::uint32_t>(x) >> 31 << 1 : 0U);
  }

  //! Finds the scale with the least squared error. A scale s lowers it by s max(0, 2 |x| - s) for
  //! each value. These terms are added as integers, so their order does not matter.
  struct fit {
    std::uint32_t top;
    std::uint32_t gains[candidates] = {};  //!< in units of 2^-21 of the top scale

    SCAPE_HOST_DEVICE void add(float x) noexcept {
      auto const magnitude = magnitude_bits(x), down = top + 1 - (magnitude >> 23);
      auto const twice = ((magnitude & 0x7fffffU) | 0x800000U) >> (down < 31 ? down : 31);
      for (std::uint32_t k = 0; k < candidates; ++k) {
        auto const s = 1U << (21 - k);
        gains[k] += (twice > s ? twice : s) - s;
      }
    }
    //! The larger one of a tie.
    [[nodiscard]] SCAPE_HOST_DEVICE std::uint32_t best() const noexcept {
      std::uint32_t scale = top;
      std::uint64_t most = 0;
      for (std::uint32_t k = 0; k < candidates; ++k) {
        auto const gain = std::uint64_t{gains[k]} << (candidates - k);
        scale = gain > most ? top - k : scale;
        most = gain > most ? gain : most;
      }
      return scale;
    }
  };
  SCAPE_HOST_DEVICE static bool is_fitted(std::uint32_t largest) noexcept {
    return (largest >> 23) + 1 < truncated_exponent;
  }
};

//! For without_overflow(): a code's shift, or may_double if it sends up to twice a value.
inline constexpr int may_double = 24;
template <class Code>
inline constexpr int rounding_of = Code::bits == 2 ? may_double : Code::shift;

//! u - sent, exactly; 0 where u is infinite or NaN, which is sent whole.
[[nodiscard]] SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE float rest_of(float u, float sent) noexcept {
#if defined(__CUDA_ARCH__)
  return magnitude_bits(u) < infinity_bits ? u - sent : 0.0F;
#else  // g++ does not vectorize a conditional subtraction
  auto const keep = 0U - static_cast<std::uint32_t>(magnitude_bits(u) < infinity_bits);
  return bit_cast<float>(bit_cast<std::uint32_t>(u - sent) & keep);
#endif
}

//! Calls f(code) with the code of a wire.
template <class F>
decltype(auto) with_code(wire format, F&& f) {
  switch (format) {
    case wire::float32:
      return f(float32_code{});
    case wire::bfloat16:
      return f(bfloat16_code{});
    case wire::float8:
      return f(float8_code{});
    case wire::float4:
      return f(float4_code{});
    case wire::ternary:
      return f(ternary_code{});
  }
  throw std::invalid_argument("scape: there is no such wire");
}

[[nodiscard]] inline int shift_of(wire format) {
  return with_code(format, []<class Code>(Code) { return rounding_of<Code>; });
}

//! The message with the values of a shard of `elements` elements of which `values` are sent: codes,
//! then one scale byte per window, both padded to 16 bytes. Every window's codes begin at an even
//! place, so a message has places for one more value per window. Only with 2 bits can two windows
//! share a byte.
struct message_shape {
  wire format = wire::float32;
  std::int64_t elements = 0;
  std::int64_t values = 0;
  int bits = 0;
  bool scaled = false;

  message_shape() = default;
  SCAPE_NOINLINE message_shape(wire format_of_values, std::int64_t elements_of_shard,
                               std::int64_t values_sent)
      : format(format_of_values), elements(elements_of_shard), values(values_sent) {
    with_code(format, [this](auto code) {
      bits = code.bits;
      scaled = code.scaled;
    });
  }
  [[nodiscard]] constexpr std::int64_t places() const noexcept {
    return std::min(values + std::min(values, window_count(elements)), elements + elements % 2);
  }
  //! Where the scales begin, and where the message ends.
  [[nodiscard]] constexpr std::int64_t code_bytes() const noexcept {
    return padded((places() * bits + 7) / 8);
  }
  [[nodiscard]] SCAPE_NOINLINE constexpr std::int64_t bytes() const noexcept {
    return values == 0 ? 0 : code_bytes() + (scaled ? padded(window_count(elements)) : 0);
  }

 private:
  static constexpr std::int64_t padded(std::int64_t size) noexcept { return (size + 15) / 16 * 16; }
};

}  // namespace detail
}  // namespace scape
