// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The error-feedback residual, whose element type is an option, as the passes take it.

#include <cstddef>
#include <cstdint>
#include <type_traits>

#include <scape/config.hpp>
#include <scape/detail/mask/masked_shards.hpp>
#include <scape/float16.hpp>
#include <scape/wire.hpp>

namespace scape::detail {

//! A pointer to float or to bfloat16, in the context's memory. As a source of a transfer, its
//! selected elements are sent, and replaced with their quantization error.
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

//! A null pointer of the residual's type.
[[nodiscard]] inline residual_pointer residual_of(wire format) noexcept {
  return {nullptr, format == wire::float32};
}

//! u = coefficient * gradient + residual; the residual keeps the part of u that is not sent.
//! Gradient is a pointer or a tensor_view.
template <class Gradient, class Visitor = ignore_element>
struct error_feedback {
  Gradient gradient;
  float* residual;
  float coefficient;
  float const* stored_coefficient = nullptr;  //!< in the context's memory; takes precedence
  //! Called as (index in the shard, gradient) for the trained elements of this rank's shard.
  Visitor visit_own = {};
  bool clips_outliers = false;  //!< see outliers.hpp
  bool only_messages = false;   //!< on the host: writes those for other ranks, and nothing else

  [[nodiscard]] SCAPE_HOST_DEVICE float factor() const noexcept {
    return stored_coefficient == nullptr ? coefficient : *stored_coefficient;
  }
};

}  // namespace scape::detail
