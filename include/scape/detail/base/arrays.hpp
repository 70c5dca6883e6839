// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Converts contiguous arrays to spans. Thrust and libcu++ types are recognized by their members,
//! so that their headers need not be included.

#include <concepts>
#include <cstddef>
#include <ranges>
#include <span>
#include <type_traits>
#include <utility>

namespace scape::detail {

template <class R>
concept standard_array = std::ranges::contiguous_range<R> && std::ranges::sized_range<R>;

//! Matches thrust::device_vector, whose data() returns a thrust::device_ptr.
template <class R>
concept thrust_array = requires(R& array) {
  requires std::is_pointer_v<decltype(array.data().get())>;
  { array.size() } -> std::convertible_to<std::size_t>;
};

//! Matches cuda::std::span, whose iterators need not model the standard's concepts.
template <class R>
concept foreign_span = requires(R& array) {
  std::remove_cvref_t<R>::extent;
  requires std::is_pointer_v<decltype(array.data())>;
  { array.size() } -> std::convertible_to<std::size_t>;
};

template <class R>
concept array_like = standard_array<R> || thrust_array<R> || foreign_span<R>;

template <array_like R>
[[nodiscard]] constexpr auto span_of(R& array) {
  if constexpr (standard_array<R>) {
    return std::span(std::ranges::data(array), std::ranges::size(array));
  } else if constexpr (thrust_array<R>) {
    return std::span(array.data().get(), array.size());
  } else {
    return std::span(array.data(), array.size());
  }
}

//! The element type of array R. element_of keeps a const qualifier, and value_of removes it.
template <class R>
using element_of = typename decltype(span_of(std::declval<R&>()))::element_type;
template <class R>
using value_of = std::remove_cv_t<element_of<R>>;

//! Matches arrays other than std::span, for which a std::span<T> parameter cannot deduce T.
template <class R>
concept other_array =
    array_like<R> && !std::derived_from<std::remove_cvref_t<R>, std::span<element_of<R>>>;

//! Whether array R can be viewed as a span of T. As with std::span, a temporary that owns its
//! elements converts only to a span of const elements.
template <class R, class T>
concept viewable_as = array_like<R> &&
    std::convertible_to<std::span<element_of<R>>, std::span<T>> &&
    (std::is_lvalue_reference_v<R> || foreign_span<R> || std::is_const_v<T>);

//! Matches the types R from which Span, a span of T, can be constructed, other than Span itself.
template <class R, class T, class Span>
concept span_source = !std::same_as<std::remove_cvref_t<R>, Span> &&
                      (std::convertible_to<R, std::span<T>> || viewable_as<R, T>);

template <class R>
[[nodiscard]] constexpr std::span<value_of<R const> const> const_span(R const& array) {
  return span_of(array);
}
template <class R>
[[nodiscard]] constexpr std::span<value_of<R>> mutable_span(R& array) {
  return span_of(array);
}

}  // namespace scape::detail
