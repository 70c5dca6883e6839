// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The types through which the passes access the error-feedback residual, whose element type is
//! chosen at run time.

#include <cstddef>
#include <cstdint>
#include <type_traits>

#include <scape/config.hpp>
#include <scape/detail/arithmetic/masked_shards.hpp>
#include <scape/float16.hpp>
#include <scape/wire.hpp>

namespace scape::detail {

//! Points to an error-feedback residual of float or bfloat16 in the context's memory. When it is
//! the input of a transfer, the selected elements are sent and then replaced with their
//! quantization error.
struct residual_pointer {
  std::byte* data = nullptr;
  bool is_float = true;

  [[nodiscard]] std::size_t bytes(std::int64_t elements) const noexcept {
    return static_cast<std::size_t>(elements) * (is_float ? sizeof(float) : sizeof(bfloat16));
  }
  [[nodiscard]] residual_pointer operator+(std::int64_t n) const noexcept {
    return {data + bytes(n), is_float};
  }
  template <class T>
  [[nodiscard]] bool holds() const noexcept {
    return is_float ? std::is_same_v<T, float> : is_16_bit_float<T> && !has_half_range<T>;
  }
  //! Calls f(float*) or f(bfloat16*).
  template <class F>
  void visit(F const& f) const {
    is_float ? f(reinterpret_cast<float*>(data)) : f(reinterpret_cast<bfloat16*>(data));
  }
};

//! Returns a null residual_pointer that only carries the element type for `format`.
[[nodiscard]] inline residual_pointer residual_of(wire format) noexcept {
  return {nullptr, format == wire::float32};
}

//! An input for a transfer with error feedback. The transfer computes u = coefficient * gradient +
//! residual, sends the selected elements of u, and leaves the unsent part in the residual. Gradient
//! is a pointer or a tensor_view.
template <class Gradient, class Visitor = ignore_element>
struct error_feedback {
  Gradient gradient;
  float* residual;
  float coefficient;
  //! If this is not null, it points to a value in the context's memory that overrides
  //! `coefficient`.
  float const* stored_coefficient = nullptr;
  //! Called with (index in the shard, gradient value) for each unfrozen element of this rank's
  //! shard.
  Visitor visit_own = {};
  bool clips_outliers = false;  //!< whether to clip huge values before quantizing; see outliers.hpp
  //! Host only: write just the messages for the other ranks, and leave the residual unchanged.
  bool only_messages = false;

  [[nodiscard]] SCAPE_HOST_DEVICE float factor() const noexcept {
    return stored_coefficient == nullptr ? coefficient : *stored_coefficient;
  }
};

}  // namespace scape::detail
