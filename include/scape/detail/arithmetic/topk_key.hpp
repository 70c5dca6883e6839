// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Keys that order floats by magnitude, and what one selection learns for the next. The same on
//! every backend.

#include <cstdint>

#include <scape/config.hpp>

namespace scape {

//! Memory of one selection group from call to call. It makes the next selection faster, never
//! different: any content is valid, a new one knows nothing.
struct topk_hint {
  std::int32_t key = 0;    //!< of the k-th largest element, as an integer; 0: unknown
  std::int32_t width = 0;  //!< how far the next one may be from it
};

namespace detail::topk {

//! Magnitudes as integers: 1 is zero, 0x7f800001 infinity, and all NaNs are the largest, so that
//! they are sent and seen. 0 stands for no element.
using key = std::int32_t;
inline constexpr key smallest_key = 1;
inline constexpr key largest_key = 0x7f800002;

template <class T>
SCAPE_HOST_DEVICE constexpr T lesser(T a, T b) noexcept {
  return b < a ? b : a;
}
template <class T>
SCAPE_HOST_DEVICE constexpr T greater(T a, T b) noexcept {
  return a < b ? b : a;
}

//! Integer operations only, so that flush-to-zero and -ffast-math make no difference.
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE std::int32_t magnitude_of(float x) noexcept {
  return bit_cast<std::int32_t>(x) & 0x7fffffff;
}
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE key key_of_magnitude(std::int32_t magnitude) noexcept {
  return lesser(magnitude, largest_key - 1) + 1;
}
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE key key_of(float x) noexcept {
  return key_of_magnitude(magnitude_of(x));
}
//! For nan_policy::last: a NaN becomes the smallest magnitude, and every number moves up by one.
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE std::int32_t with_nan_last(std::int32_t magnitude) noexcept {
  return magnitude > 0x7f800000 ? 0 : magnitude + 1;
}
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE key key_with_nan_last(key t) noexcept {
  return key_of_magnitude(with_nan_last(t - 1));
}
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE key key_of(float x, bool nan_last) noexcept {
  return nan_last ? key_with_nan_last(key_of(x)) : key_of(x);
}
//! Those above it have a key of at least t, which is not 0.
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE std::int32_t magnitude_below(key t) noexcept {
  return t <= largest_key ? t - 2 : 0x7fffffff;
}

//! A key and, below it, the bits of the element's index, inverted: larger goes first.
using composite = unsigned long long;

//! How elements become composites.
struct composite_order {
  int index_bits;

  [[nodiscard]] SCAPE_HOST_DEVICE composite of(key t, std::int64_t i) const noexcept {
    return (static_cast<composite>(t) << index_bits) | (last() - static_cast<composite>(i));
  }
  [[nodiscard]] SCAPE_HOST_DEVICE key key_of(composite c) const noexcept {
    return static_cast<key>(c >> index_bits);
  }
  [[nodiscard]] SCAPE_HOST_DEVICE std::int64_t index(composite c) const noexcept {
    return static_cast<std::int64_t>(last() - (c & last()));
  }
  //! The largest index there can be.
  [[nodiscard]] SCAPE_HOST_DEVICE composite last() const noexcept {
    return (composite{1} << index_bits) - 1;
  }
};

//! Keys lo ... hi, both included.
struct bracket {
  key lo = smallest_key;
  key hi = largest_key;
  [[nodiscard]] SCAPE_HOST_DEVICE bool empty() const noexcept { return lo > hi; }
  [[nodiscard]] SCAPE_HOST_DEVICE bool holds(key t) const noexcept { return lo <= t && t <= hi; }
};

//! What a selection found out, for the next one.
struct outcome {
  key threshold = 0;            //!< key of the k-th element; 0 if the keys did not matter
  std::int64_t inside = 0;      //!< keys counted in the first bracket that was tried
  bool inside_counted = false;  //!< they were, all of them
};

//! A hundredth of the threshold, about: where nothing is known of its pace.
inline constexpr std::int32_t default_hint_width = 1 << 16;
inline constexpr std::int32_t max_hint_width = 1 << 26;

SCAPE_HOST_DEVICE inline std::int32_t width_of(topk_hint hint) noexcept {
  return lesser(greater(hint.width, 0), max_hint_width);
}

//! Where the threshold is looked for first; empty if the hint knows nothing.
SCAPE_HOST_DEVICE inline bracket bracket_of(topk_hint hint) noexcept {
  if (hint.key < smallest_key || hint.key > largest_key) return {1, 0};
  auto const width = width_of(hint);
  return {greater(hint.key - width, smallest_key),
          hint.key + lesser(width, largest_key - hint.key)};
}

//! Follows the threshold: wide enough for four times its last move, but not for more than 1/64 of
//! the elements, as those inside cost more than those outside. Width 0 is for heavy ties.
SCAPE_HOST_DEVICE inline void learn(topk_hint& hint, outcome const& found,
                                    std::int64_t length) noexcept {
  if (found.threshold == 0) return;
  auto const tried = bracket_of(hint);
  auto width = std::int64_t{default_hint_width};
  if (!tried.empty()) {
    auto const difference = std::int64_t{found.threshold} - hint.key;
    auto const move = greater(difference, -difference);
    auto const used = std::int64_t{width_of(hint)};
    auto const least =
        tried.holds(found.threshold) ? greater<std::int64_t>(used - used / 4, 1) : width;
    width = greater(4 * move, least);
    if (found.inside_counted && found.inside > length / 64) {
      width = lesser(width, used * (length / 128) / found.inside);
    }
  }
  hint = {found.threshold, static_cast<std::int32_t>(lesser<std::int64_t>(width, max_hint_width))};
}

}  // namespace detail::topk
}  // namespace scape
