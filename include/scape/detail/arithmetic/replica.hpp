// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! How a shard's owner encodes its new values, and how each rank applies them to its own copy
//! (replica) of the vector.

#include <cstdint>

#include <scape/config.hpp>
#include <scape/detail/base/tensor_view.hpp>
#include <scape/float16.hpp>
#include <scape/wire.hpp>

namespace scape::detail {

//! What the owner sends to move a replica from `old` to `now`: the value itself if `whole`, else
//! the difference, which quantizes better.
template <class T>
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE float change(bool whole, T old, float now) noexcept {
  return whole ? now : now - static_cast<float>(old);
}
//! Returns an element's new value after `sent` arrives: `sent` itself if `whole`, else old + sent.
template <class T>
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE T followed(bool whole, T old, float sent) noexcept {
  return static_cast<T>(whole ? sent : static_cast<float>(old) + sent);
}

//! Returns a power of two, as the bits of a float, below which quantizing a value cannot make a T
//! overflow, so that without_overflow() can be skipped. A float16 overflows from 65520 on, which is
//! 16 above its largest value.
template <class T>
SCAPE_HOST_DEVICE constexpr std::uint32_t least_risky(bool whole) noexcept {
  return has_half_range<T> ? bit_cast<std::uint32_t>(whole ? 32768.0F : 8.0F) : infinity_bits;
}

//! Adjusts an update x so that quantizing it cannot make the float16 value base + x overflow. The
//! wire format drops the low `shift` bits of x. If the exact sum fits but the sum with x rounded to
//! nearest does not, this returns x rounded toward zero, or x / 2 if `shift` is may_double.
//! Otherwise it returns x. Types with the range of a float do not need this; see
//! truncated_exponent.
SCAPE_HOST_DEVICE inline float without_overflow(float base, float x, int shift) noexcept {
  constexpr auto overflow = bit_cast<std::uint32_t>(65520.0F);
  auto const bits = bit_cast<std::uint32_t>(x);
  bool const doubles = shift == may_double;
  auto const nearest =
      doubles ? 2 * x : bit_cast<float>((bits + (1U << shift >> 1)) >> shift << shift);
  bool const cuts =
      magnitude_bits(base + x) < overflow && magnitude_bits(base + nearest) >= overflow;
  return !cuts ? x : doubles ? x / 2 : bit_cast<float>(bits >> shift << shift);
}

//! Matches an input of pack() that guards against overflow. pack() must pass each value whose
//! magnitude reaches risky() through corrected() before quantizing it.
template <class Source>
concept corrects_values = requires(Source const& source, std::int64_t i, float x) {
  source.risky();
  source.corrected(i, i, x);
};

//! A sink of unpack() that assigns (`whole`) or adds the values to a dense vector, which is a
//! pointer or a tensor_view.
template <class Dense>
struct apply_to {
  Dense dense;
  bool whole;
  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE void operator()(std::int64_t element, std::int64_t,
                                                        float value) const noexcept {
    auto& replica = dense[element];
    replica = followed(whole, replica, value);
  }
};

//! A value and its 64-bit index, packed into 12 bytes for sending. A negative index marks an unused
//! entry.
struct indexed_value {
  std::int32_t high = -1;
  std::uint32_t low = 0;
  float value = 0;

  [[nodiscard]] static indexed_value of(std::int64_t index, float x) noexcept {
    return {static_cast<std::int32_t>(index >> 32), static_cast<std::uint32_t>(index), x};
  }
  [[nodiscard]] SCAPE_HOST_DEVICE std::int64_t index() const noexcept {
    return high * (std::int64_t{1} << 32) + low;
  }
};
//! Applies values[i] to its element of the dense vector, and overwrites values[i].value with the
//! amount by which that element actually changed after rounding.
template <class Dense>
struct apply_indexed {
  indexed_value* values;
  apply_to<Dense> sink;
  SCAPE_HOST_DEVICE void operator()(std::int64_t i) const noexcept {
    if (values[i].index() < 0) return;
    auto& replica = sink.dense[values[i].index()];
    auto const old = replica;
    replica = followed(sink.whole, old, values[i].value);
    values[i].value = static_cast<float>(replica) - static_cast<float>(old);
  }
};

//! A functor for for_each_selected() that scatters packed values into a dense vector.
template <class T, class Packed = T>
struct scatter_element {
  T* dense;
  Packed const* packed;
  SCAPE_HOST_DEVICE void operator()(std::int64_t element, std::int64_t r) const noexcept {
    dense[element] = static_cast<T>(packed[r]);
  }
};

}  // namespace scape::detail
