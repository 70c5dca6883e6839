// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The span types through which scape's functions accept host and device memory.

#include <concepts>
#include <cstddef>
#include <iterator>
#include <span>
#include <type_traits>
#include <utility>

#include <scape/config.hpp>
#include <scape/detail/base/arrays.hpp>
#include <scape/float16.hpp>

namespace scape {

//! A std::span of device memory that also converts from thrust::device_vector and cuda::std::span.
//! For a member of type std::span, write `scape::device_span(vector)`.
template <class T>
struct device_span : std::span<T> {
  constexpr device_span() noexcept = default;
  template <std::contiguous_iterator First>
  requires std::constructible_from<std::span<T>, First, std::size_t>
  constexpr device_span(First first, std::size_t count) : std::span<T>(first, count) {}
  template <std::contiguous_iterator First, std::sized_sentinel_for<First> Last>
  requires std::constructible_from<std::span<T>, First, Last>
  constexpr device_span(First first, Last last) : std::span<T>(first, last) {}

  template <detail::span_source<T, device_span> Memory>
  constexpr device_span(Memory&& memory)  // NOLINT(*-forwarding-reference-overload): constrained
      : std::span<T>(view(std::forward<Memory>(memory))) {}

 private:
  template <class Memory>
  static constexpr std::span<T> view(Memory&& memory) {
    if constexpr (std::convertible_to<Memory, std::span<T>>) {
      return std::forward<Memory>(memory);
    } else {
      return detail::span_of(memory);
    }
  }
};

template <detail::array_like Memory>
device_span(Memory&&) -> device_span<detail::element_of<Memory>>;

namespace detail {

//! Whether a context's buffers are in device memory. context/cuda.hpp sets it for cuda_context.
template <class Context>
inline constexpr bool uses_device_memory = false;
template <class C>
requires requires { typename C::context_type; }
inline constexpr bool uses_device_memory<C> = uses_device_memory<typename C::context_type>;

}  // namespace detail

//! The span type for the buffers of a context or communicator type: std::span<T> on the host, and
//! device_span<T> on CUDA.
template <class Context, class T>
using context_span =
    std::conditional_t<detail::uses_device_memory<Context>, device_span<T>, std::span<T>>;

namespace detail {

// An argument of an unsupported type triggers one static_assert and is then treated as an empty
// span of floats, so that the compiler prints no follow-up errors.

template <class R>
struct real_type {
  using type = float;
};
template <real_range R>
struct real_type<R> {
  using type = value_of<R>;
};
template <class R>
using real_of = typename real_type<R>::type;

template <class Context, class R>
inline constexpr bool is_real_input = real_range<R> &&
                                      (uses_device_memory<Context> || !thrust_array<R>);
template <class Context, class R>
concept real_output = is_real_input<Context, R> && !std::is_const_v<element_of<R>>;

template <class Context, class R>
[[nodiscard]] std::span<real_of<R const> const> read_reals(R const& values) {
  static_assert(
      is_real_input<Context, R const>,
      "scape: pass a std::span, std::vector or array of float, scape::float16 or "
      "scape::bfloat16; on CUDA also a thrust::device_vector or cuda::std::span, and "
      "elements of __half or __nv_bfloat16. Only sparse_optimizer takes a table of these");
  if constexpr (is_real_input<Context, R const>) {
    return span_of(values);
  } else {
    return {};
  }
}

template <class Context, class R>
[[nodiscard]] std::span<real_of<R>> written_reals(R& values) {
  static_assert(
      real_output<Context, R>,
      "scape: pass a std::span, std::vector or array of non-const float, scape::float16 "
      "or scape::bfloat16; on CUDA also a thrust::device_vector or cuda::std::span, and "
      "elements of __half or __nv_bfloat16. Only sparse_optimizer takes a table of these");
  if constexpr (real_output<Context, R>) {
    return span_of(values);
  } else {
    return {};
  }
}

}  // namespace detail

}  // namespace scape
