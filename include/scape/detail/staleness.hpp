// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! How the steps since a coordinate was last sent are counted.

#include <cstdint>

#include <scape/config.hpp>

namespace scape::detail {

//! Of the steps without a gradient on a coordinate's owner, its age counts this many: for about as
//! long Adam's moments remember a single gradient. Else the first one after a long silence, such as
//! that of a rare word's embedding, would be taken for the sum of as many.
inline constexpr std::uint16_t longest_silence = 32;

//! Steps since a coordinate was sent, this one included.
template <class Gradient>
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE std::uint16_t older(std::uint16_t age,
                                                          Gradient gradient) noexcept {
  int const has_gradient = static_cast<float>(gradient) != 0;  // no branches, for vectors
  int const counts = (age < longest_silence ? 1 : 0) | has_gradient;
  return static_cast<std::uint16_t>(age + (counts & (age != 0xffffU ? 1 : 0)));
}

//! Counts a step for element i of the owner's shard.
struct grow_older {
  std::uint16_t* age;
  template <class Gradient>
  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE void operator()(std::int64_t i,
                                                        Gradient gradient) const noexcept {
    age[i] = older(age[i], gradient);
  }
};

//! Whether all n coordinates were sent in the previous step too.
inline bool all_one(std::uint16_t const* tau, std::int64_t n) noexcept {
  std::uint16_t other = 0;
  for (std::int64_t i = 0; i < n; ++i) other = static_cast<std::uint16_t>(other | (tau[i] ^ 1));
  return other == 0;
}

}  // namespace scape::detail
