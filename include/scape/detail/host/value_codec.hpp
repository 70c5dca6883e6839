// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Block quantization on the host: encodes the selected values of one window (quantization block)
//! into a message, and decodes them.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>

#include <scape/detail/host/simd.hpp>
#include <scape/detail/host/windows.hpp>
#include <scape/wire.hpp>

namespace scape::detail {

//! Atomically stores `bits` in the positions `own` of a byte. The byte's other bits belong to a
//! neighbouring window, which another thread may be writing.
inline void store_shared(std::byte* to, unsigned own, unsigned bits) noexcept {
  auto* const byte = reinterpret_cast<unsigned char*>(to);
  auto const differ = (__atomic_load_n(byte, __ATOMIC_RELAXED) ^ bits) & own;
  __atomic_fetch_xor(byte, static_cast<unsigned char>(differ), __ATOMIC_RELAXED);
}

//! Stores a window's 2-bit codes, which may begin and end in the middle of a byte.
inline void store_2_bits(window const& w, std::uint8_t const* codes, std::byte* to) noexcept {
  auto nibbles = (w.count + 1) / 2;
  if (w.place % 4 == 0) {
    std::memcpy(to, codes, static_cast<std::size_t>(nibbles / 2));
    if (nibbles % 2 != 0) store_shared(to + nibbles / 2, 0x0f, codes[nibbles / 2]);
    return;
  }
  store_shared(to++, 0xf0, unsigned{codes[0]} << 4);
  --nibbles;
  for (std::int64_t i = 0; i < nibbles / 2; ++i)
    to[i] = static_cast<std::byte>(codes[i] >> 4 | codes[i + 1] << 4);
  if (nibbles % 2 != 0) store_shared(to + nibbles / 2, 0x0f, codes[nibbles / 2] >> 4U);
}

//! Quantizes a window's values into a message. sent[i] receives the value that a receiver will
//! decode for values[i].
SCAPE_NOINLINE inline void encode(window const& w, float const* SCAPE_RESTRICT values,
                                  float* SCAPE_RESTRICT sent, message_shape const& shape,
                                  std::byte* message) noexcept {
  with_code(shape.format, [&]<class Code>(Code) {
    auto* const to = message + w.place * Code::bits / 8;
    [[maybe_unused]] auto const bytes = static_cast<std::size_t>((w.count * Code::bits + 7) / 8);
    [[maybe_unused]] auto const n = w.lanes();
    if constexpr (Code::bits == 32) {
      std::memcpy(to, values, bytes);
      std::memcpy(sent, values, static_cast<std::size_t>(n) * sizeof(float));
    } else if constexpr (Code::scaled) {
      alignas(64) window_values<std::uint8_t> codes;
      auto const scale = simd::quantize<Code>(values, w.count, codes, sent);
      message[shape.code_bytes() + w.index] = static_cast<std::byte>(scale);
      if constexpr (Code::bits == 2) {
        store_2_bits(w, codes, to);
      } else {
        std::memcpy(to, codes, bytes);
      }
    } else {
      window_values<typename Code::type> codes;
      for (std::int64_t i = 0; i < n; ++i) {
        codes[i] = Code::encode(values[i], 0);
        sent[i] = Code::decode(codes[i], 0);
      }
      std::memcpy(to, codes, bytes);
    }
  });
}

//! A cheap test, valid after encode(), of whether a value of the window may be as large as the
//! power of two whose magnitude_bits are `power`. False means that none is.
[[nodiscard]] inline bool may_reach(std::uint32_t power, window const& w, float const* values,
                                    message_shape const& shape, std::byte const* message) noexcept {
  if (!shape.scaled || shape.bits == 2) return simd::largest_magnitude(values, w.count) >= power;
  return std::to_integer<std::uint32_t>(message[shape.code_bytes() + w.index]) >= power >> 23;
}

//! Decodes a window's values from a message. The result points to `room`, or for float32 possibly
//! into the message itself.
SCAPE_NOINLINE inline float const* decode(window const& w, message_shape const& shape,
                                          std::byte const* message,
                                          float* SCAPE_RESTRICT room) noexcept {
  return with_code(shape.format, [&]<class Code>(Code) -> float const* {
    auto const* const from = message + w.place * Code::bits / 8;
    [[maybe_unused]] auto const bytes = static_cast<std::size_t>(w.count * Code::bits / 8);
    auto const n = w.lanes();
    auto const scale =
        Code::scaled ? std::to_integer<std::uint32_t>(message[shape.code_bytes() + w.index]) : 0U;
    if constexpr (Code::bits == 32) {
      auto const* const floats = reinterpret_cast<float const*>(from);
      for (std::int64_t i = 0; i < w.count; i += mask_word_bits) prefetch_ahead(floats + i);
      if (w.count == n) return floats;
      std::memcpy(room, from, bytes);
      std::fill(room + w.count, room + n, 0.0F);
    } else if constexpr (Code::scaled) {
      // The padding lanes stay within the message: at least 16 bytes of scales follow the codes.
      auto const* codes = reinterpret_cast<std::uint8_t const*>(from);
      [[maybe_unused]] std::uint8_t shifted[window_length / 4];
      if (Code::bits == 2 && w.place % 4 != 0) {
        for (std::int64_t i = 0; i < n / 4; ++i)
          shifted[i] = static_cast<std::uint8_t>(codes[i] >> 4 | codes[i + 1] << 4);
        codes = shifted;
      }
      simd::dequantize<Code>(codes, n, scale, room);
    } else {
      window_values<typename Code::type> codes = {};
      std::memcpy(codes, from, bytes);
      for (std::int64_t i = 0; i < n; ++i) room[i] = Code::decode(codes[i], scale);
    }
    return room;
  });
}

}  // namespace scape::detail
