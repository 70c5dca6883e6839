// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Implements the two halves of sparse_all_gather: starting it, and completing it in wait().

#include <cstdint>
#include <utility>

#include <scape/collective_handle.hpp>
#include <scape/detail/arithmetic/replica.hpp>
#include <scape/detail/primitives/checked_transfer.hpp>
#include <scape/span.hpp>

namespace scape::detail {

//! Whether the wire format holds every element of a Vector exactly.
template <class Vector>
[[nodiscard]] constexpr bool is_exact(wire format) noexcept {
  using element = real_of<Vector>;
  bool const is_bfloat16 = sizeof(element) == 2 && !has_half_range<element>;
  return format == wire::float32 || (format == wire::bfloat16 && is_bfloat16);
}

//! The state of one sparse_all_gather. Its three call operators complete the collective in wait(),
//! supply this rank's values to pack(), and store all shards' values for unpack().
template <class T>
struct gathering {
  T* dense;
  //! The selected values of this rank's shard; null means read them from `dense`.
  float const* values = nullptr;
  float* residual = nullptr;  //!< keeps the quantization error of this rank's shard; may be null
  bool adds = false;          //!< whether `values` are increments to `dense` instead of new values
  bool whole = true;          //!< whether a received value replaces its element or is added to it
  int shift = 0;              //!< the number of low bits of a float that the wire format drops
  std::int64_t own_begin = 0;
  index_range own_values = {};

  template <class C>
  collective_handle<C, gathering> start(collective_call<C> const& call, wire format) {
    checked_transfer<C> started(call, collective::all_gather, format,
                                (adds ? 2 : 0) + (whole ? 1 : 0));
    shift = shift_of(format);
    own_begin = call.shards.begin(call.who.rank);
    own_values = started.own_values();
    auto source = *this;
    source.dense += own_begin;
    started.start_gather(call.ctx, source);
    return {std::move(started), *this};
  }
  template <class C>
  void operator()(typename C::context_type const& ctx, checked_transfer<C>& started) const {
    started.finish_gather(ctx, *this);
  }

  //! Returns the value to send for element i of the shard, which is its r-th selected element.
  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE float operator()(std::int64_t i,
                                                         std::int64_t r) const noexcept {
    if (values == nullptr) return static_cast<float>(dense[i]);
    if (adds) return residual == nullptr ? values[r] : values[r] + residual[i];
    return whole ? values[r] : change(/*whole=*/false, dense[i], values[r]);
  }
  [[nodiscard]] SCAPE_HOST_DEVICE std::uint32_t risky() const noexcept {
    return least_risky<T>(whole);
  }
  //! Adjusts the outgoing value x so that, if the exact result fits in T, the receivers' result
  //! does not overflow.
  [[nodiscard]] SCAPE_HOST_DEVICE float corrected(std::int64_t i, std::int64_t r,
                                                  float x) const noexcept {
    if (has_half_range<T>)
      return without_overflow(whole ? 0 : static_cast<float>(dense[i]), x, shift);
    // The difference of two finite values may overflow. In that case send the largest finite float,
    // whose bit pattern is that of infinity minus 1.
    bool const too_far = !whole && !adds && magnitude_bits(x) == infinity_bits &&
                         magnitude_bits(values[r]) < infinity_bits;
    return too_far ? bit_cast<float>(bit_cast<std::uint32_t>(x) - 1) : x;
  }
  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE void operator()(std::int64_t element, std::int64_t packed,
                                                        float sent) const noexcept {
    auto const old = dense[element], moved = followed(whole, old, sent);
    dense[element] = moved;
    if (residual == nullptr || packed < own_values.begin || packed >= own_values.end) return;
    auto const value = values[packed - own_values.begin], now = static_cast<float>(moved);
    auto& kept = residual[element - own_begin];
    kept = adds ? rest_of(value + kept, now - static_cast<float>(old)) : rest_of(value, now);
  }
};

}  // namespace scape::detail
