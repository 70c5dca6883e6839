// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Block quantization on the host: the values of one window into a message and back.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>

#include <scape/detail/host/windows.hpp>
#include <scape/wire.hpp>

namespace scape::detail {

//! Writes the values of a window into a message; sent[i] becomes what values[i] is there.
inline void encode(window const& w, float const* SCAPE_RESTRICT values, float* SCAPE_RESTRICT sent,
                   message_shape const& shape, std::byte* message) noexcept {
  with_code(shape.format, [&]<class Code>(Code) {
    auto* const to = message + w.place * Code::bits / 8;
    auto const bytes = static_cast<std::size_t>((w.count * Code::bits + 7) / 8);
    auto const n = w.lanes();
    if constexpr (Code::bits == 32) {
      std::memcpy(to, values, bytes);
      std::memcpy(sent, values, static_cast<std::size_t>(n) * sizeof(float));
      return;
    }
    std::uint32_t largest = 0;
    if constexpr (Code::scaled) {
      for (std::int64_t i = 0; i < w.count; ++i)
        largest = std::max(largest, magnitude_bits(values[i]));
    }
    auto const scale = Code::scale_of(largest);
    if constexpr (Code::scaled) {
      message[shape.code_bytes() + w.index] = static_cast<std::byte>(scale);
    }
    window_values<typename Code::type> codes;
    for (std::int64_t i = 0; i < n; ++i) {
      codes[i] = Code::encode(values[i], scale);
      sent[i] = Code::decode(codes[i], scale);
    }
    if constexpr (Code::bits == 4) {
      std::uint8_t pairs[window_length / 2];
      if (w.count < n) codes[w.count] = 0;
      for (std::int64_t i = 0; i < n / 2; ++i) {
        pairs[i] = static_cast<std::uint8_t>(codes[2 * i] | codes[2 * i + 1] << 4);
      }
      std::memcpy(to, pairs, bytes);
    } else {
      std::memcpy(to, codes, bytes);
    }
  });
}

//! The way back: returns the values, which are in `room` or where the message has them.
inline float const* decode(window const& w, message_shape const& shape, std::byte const* message,
                           float* SCAPE_RESTRICT room) noexcept {
  return with_code(shape.format, [&]<class Code>(Code) -> float const* {
    auto const* const from = message + w.place * Code::bits / 8;
    auto const bytes = static_cast<std::size_t>((w.count * Code::bits + 7) / 8);
    auto const n = w.lanes();
    auto const scale =
        Code::scaled ? std::to_integer<std::uint32_t>(message[shape.code_bytes() + w.index]) : 0U;
    if constexpr (Code::bits == 32) {
      auto const* const floats = reinterpret_cast<float const*>(from);
      for (std::int64_t i = 0; i < w.count; i += mask_word_bits) prefetch_ahead(floats + i);
      if (w.count == n) return floats;
      std::memcpy(room, from, bytes);
      std::fill(room + w.count, room + n, 0.0F);
    } else if constexpr (Code::bits == 4) {
      std::uint8_t pairs[window_length / 2] = {};
      std::memcpy(pairs, from, bytes);
      for (std::int64_t i = 0; i < n / 2; ++i) {
        room[2 * i] = Code::decode(pairs[i] & 15, scale);
        room[2 * i + 1] = Code::decode(static_cast<std::uint8_t>(pairs[i] >> 4), scale);
      }
    } else {
      window_values<typename Code::type> codes = {};
      std::memcpy(codes, from, bytes);
      for (std::int64_t i = 0; i < n; ++i) room[i] = Code::decode(codes[i], scale);
    }
    return room;
  });
}

}  // namespace scape::detail
