// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! How the copies of a vector follow its owner's values.

#include <cstdint>

#include <scape/config.hpp>

namespace scape::detail {

//! What the owner sends to move a replica from `old` to `now`: the value itself if `whole`, else
//! the difference, which quantizes better.
template <class T>
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE float change(bool whole, T old, float now) noexcept {
  return whole ? now : now - static_cast<float>(old);
}
//! The replica after it has received `sent`.
template <class T>
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE T followed(bool whole, T old, float sent) noexcept {
  return static_cast<T>(whole ? sent : static_cast<float>(old) + sent);
}

//! A sink of unpack() that assigns (`whole`) or adds the values to a dense vector.
template <class T>
struct apply_to {
  T* dense;
  bool whole;
  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE void operator()(std::int64_t element, std::int64_t,
                                                        float value) const noexcept {
    dense[element] = followed(whole, dense[element], value);
  }
};

}  // namespace scape::detail
