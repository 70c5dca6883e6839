// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! How the steps since a coordinate was last sent are counted, and how they are bounded.

#include <algorithm>
#include <cstdint>

#include <scape/config.hpp>

namespace scape::detail {

//! Once a coordinate's staleness has reached this value, it grows only in steps in which the
//! owner's gradient for it is nonzero. Adam's moments remember a single gradient for about this
//! many steps. Without the limit, the first gradient after a long gap, such as in a rare word's
//! embedding, would be treated as a sum over the whole gap.
inline constexpr std::uint16_t longest_silence = 32;
inline constexpr std::uint16_t largest_age = 0xffff;

//! Returns the staleness up to which steps with a zero gradient are counted. If the rule bounds
//! staleness, long gaps cannot occur, and every step counts.
constexpr std::uint16_t counted_silence(bool bounded) noexcept {
  return bounded ? largest_age : longest_silence;
}

//! Returns the staleness from which a coordinate is overdue, and so has priority in the top-k. If
//! each step sends k > 0 of `length` coordinates, that is 1.5 times the mean wait of length / k.
constexpr std::int32_t overdue_age(std::int64_t k, std::int64_t length) noexcept {
  return static_cast<std::int32_t>(std::min<std::int64_t>((3 * length + k) / (2 * k), largest_age));
}

//! Maps a score so that coordinates with age >= `overdue` rank above all others, oldest first. They
//! get the 2^28 float values from 2^96 on, which encode 16 bits of age and then the score's leading
//! 12 bits. Other scores keep their magnitude, capped below that range. A NaN stays a NaN.
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE float overdue_first(float score, std::int32_t age,
                                                          std::int32_t overdue) noexcept {
  constexpr std::int32_t reserved = 0x6f800000, infinity = 0x7f800000;
  auto const magnitude = bit_cast<std::int32_t>(score) & 0x7fffffff;
  auto const by_age = reserved + (age << 12) + (magnitude >> 19);
  auto const by_score = magnitude < reserved ? magnitude : reserved - 1;
  auto const ranked = age >= overdue ? by_age : by_score;
  return bit_cast<float>(magnitude > infinity ? magnitude : ranked);
}

//! Returns a coordinate's staleness after this step. It saturates at largest_age, and from
//! `silence` on it grows only if the gradient is nonzero.
template <class Gradient>
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE std::uint16_t older(
    std::uint16_t age, Gradient gradient, std::uint16_t silence = longest_silence) noexcept {
  // The conditions are integers instead of branches, so that the calling loop vectorizes.
  int const has_gradient = static_cast<float>(gradient) != 0;
  int const counts = (age < silence ? 1 : 0) | has_gradient;
  return static_cast<std::uint16_t>(age + (counts & (age != largest_age ? 1 : 0)));
}

//! Advances the staleness of element i of the owner's shard by one step: see older().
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
