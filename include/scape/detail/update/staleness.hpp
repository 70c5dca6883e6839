// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! How the steps since a coordinate was last sent are counted, and how they are bounded.

#include <algorithm>
#include <cstdint>

#include <scape/config.hpp>

namespace scape::detail {

//! Of the steps without a gradient on a coordinate's owner, its age counts this many: for about as
//! long Adam's moments remember a single gradient. Else the first one after a long silence, such as
//! that of a rare word's embedding, would be taken for the sum of as many.
inline constexpr std::uint16_t longest_silence = 32;
inline constexpr std::uint16_t largest_age = 0xffff;

//! With bounded staleness no silence is long, and every step counts.
constexpr std::uint16_t counted_silence(bool bounded) noexcept {
  return bounded ? largest_age : longest_silence;
}

//! The age from which a coordinate is overdue if k > 0 of `length` are sent per step: 1.5 times the
//! mean wait, rounded.
constexpr std::int32_t overdue_age(std::int64_t k, std::int64_t length) noexcept {
  return static_cast<std::int32_t>(std::min<std::int64_t>((3 * length + k) / (2 * k), largest_age));
}

//! A score whose magnitude ranks ages from `overdue` on above all others, oldest first. The 2^28
//! floats from 2^96 on are reserved for them: 16 bits of age, then the score's leading 12 bits.
//! Other scores saturate below that. A NaN stays one.
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE float overdue_first(float score, std::int32_t age,
                                                          std::int32_t overdue) noexcept {
  constexpr std::int32_t reserved = 0x6f800000, infinity = 0x7f800000;
  auto const magnitude = bit_cast<std::int32_t>(score) & 0x7fffffff;
  auto const by_age = reserved + (age << 12) + (magnitude >> 19);
  auto const by_score = magnitude < reserved ? magnitude : reserved - 1;
  auto const ranked = age >= overdue ? by_age : by_score;
  return bit_cast<float>(magnitude > infinity ? magnitude : ranked);
}

//! Steps since a coordinate was sent, this one included.
template <class Gradient>
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE std::uint16_t older(
    std::uint16_t age, Gradient gradient, std::uint16_t silence = longest_silence) noexcept {
  int const has_gradient = static_cast<float>(gradient) != 0;  // no branches, for vectors
  int const counts = (age < silence ? 1 : 0) | has_gradient;
  return static_cast<std::uint16_t>(age + (counts & (age != largest_age ? 1 : 0)));
}

//! Counts a step for element i of the owner's shard.
struct grow_older {
  std::uint16_t* age;
  std::uint16_t silence = longest_silence;
  template <class Gradient>
  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE void operator()(std::int64_t i,
                                                        Gradient gradient) const noexcept {
    age[i] = older(age[i], gradient, silence);
  }
};

//! Whether all n coordinates were sent in the previous step too.
inline bool all_one(std::uint16_t const* tau, std::int64_t n) noexcept {
  std::uint16_t other = 0;
  for (std::int64_t i = 0; i < n; ++i) other = static_cast<std::uint16_t>(other | (tau[i] ^ 1));
  return other == 0;
}

}  // namespace scape::detail
