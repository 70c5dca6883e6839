// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! XXH64 with seed 0, after its specification (https://github.com/Cyan4973/xxHash, xxhash_spec.md):
//! every bit of the input reaches every bit of the hash.

#include <algorithm>
#include <array>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>

#include <scape/config.hpp>

namespace scape::detail {

static_assert(std::endian::native == std::endian::little, "the input is read as little-endian");

//! Hashes bytes that come piece by piece; where the pieces end makes no difference.
class xxh64 {
 public:
  SCAPE_NOINLINE void add(std::span<std::byte const> bytes) noexcept {
    auto const held = static_cast<std::size_t>(length_ % stripe);
    length_ += bytes.size();
    if (held > 0) {
      auto const taken = bytes.first(std::min(stripe - held, bytes.size()));
      std::ranges::copy(taken, rest_.begin() + static_cast<std::ptrdiff_t>(held));
      bytes = bytes.subspan(taken.size());
      if (held + taken.size() < stripe) return;
      mix(rest_);
    }
    auto const whole = bytes.size() / stripe * stripe;
    mix(bytes.first(whole));
    std::ranges::copy(bytes.subspan(whole), rest_.begin());
  }
  void add(std::uint64_t word) noexcept { add(std::as_bytes(std::span(&word, 1))); }

  [[nodiscard]] std::uint64_t value() const noexcept {
    auto hash = prime[4];
    if (length_ >= stripe) {
      hash = 0;
      for (std::size_t i = 0; i < 4; ++i) hash += std::rotl(lanes_[i], shifts[i]);
      for (auto const lane : lanes_) hash = (hash ^ round(0, lane)) * prime[0] + prime[3];
    }
    hash += length_;
    auto const* next = rest_.data();
    auto left = static_cast<std::size_t>(length_ % stripe);
    for (; left >= 8; left -= 8, next += 8) {
      hash = std::rotl(hash ^ round(0, read<std::uint64_t>(next)), 27) * prime[0] + prime[3];
    }
    for (; left >= 4; left -= 4, next += 4) {
      hash = std::rotl(hash ^ (read<std::uint32_t>(next) * prime[0]), 23) * prime[1] + prime[2];
    }
    for (; left > 0; --left, ++next) {
      hash = std::rotl(hash ^ (std::to_integer<std::uint64_t>(*next) * prime[4]), 11) * prime[0];
    }
    hash = (hash ^ (hash >> 33)) * prime[1];
    hash = (hash ^ (hash >> 29)) * prime[2];
    return hash ^ (hash >> 32);
  }

 private:
  static constexpr std::size_t stripe = 32;
  static constexpr std::array<std::uint64_t, 5> prime = {0x9e3779b185ebca87, 0xc2b2ae3d27d4eb4f,
                                                         0x165667b19e3779f9, 0x85ebca77c2b2ae63,
                                                         0x27d4eb2f165667c5};
  static constexpr std::array<int, 4> shifts = {1, 7, 12, 18};

  template <class Word>
  static std::uint64_t read(std::byte const* from) noexcept {
    Word word = 0;
    std::memcpy(&word, from, sizeof(word));
    return word;
  }
  static std::uint64_t round(std::uint64_t lane, std::uint64_t word) noexcept {
    return std::rotl(lane + word * prime[1], 31) * prime[0];
  }
  //! Whole stripes of four words.
  void mix(std::span<std::byte const> bytes) noexcept {
    auto lanes = lanes_;
    for (std::size_t at = 0; at < bytes.size(); at += stripe) {
      for (std::size_t i = 0; i < 4; ++i) {
        lanes[i] = round(lanes[i], read<std::uint64_t>(bytes.data() + at + 8 * i));
      }
    }
    lanes_ = lanes;
  }

  std::array<std::uint64_t, 4> lanes_ = {prime[0] + prime[1], prime[1], 0, 0 - prime[0]};
  std::array<std::byte, stripe> rest_ = {};
  std::uint64_t length_ = 0;
};

}  // namespace scape::detail
