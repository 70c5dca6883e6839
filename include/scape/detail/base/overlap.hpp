// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Checks that the buffers of a call do not overlap.

#include <cstddef>
#include <cstdint>
#include <initializer_list>
#include <span>
#include <string_view>

#include <scape/error.hpp>
#include <scape/span.hpp>

namespace scape::detail {

//! The address range of a buffer, and its name for error messages. In a template, store a
//! named_buffer with type-dependent arguments in a variable first: nvcc 13 may miscompile it inside
//! a braced list.
struct named_buffer {
  std::string_view name;
  std::uintptr_t begin;
  std::uintptr_t end;

  //! A null pointer is an empty buffer.
  template <class T>
  named_buffer(std::string_view what, T const* data, std::int64_t count) noexcept
      : name(what),
        begin(reinterpret_cast<std::uintptr_t>(data)),
        end(data == nullptr ? begin : begin + static_cast<std::size_t>(count) * sizeof(T)) {}
  template <class T, std::size_t Extent>
  named_buffer(std::string_view what, std::span<T, Extent> buffer) noexcept
      : named_buffer(what, buffer.data(), std::ssize(buffer)) {}

  [[nodiscard]] bool overlaps(named_buffer const& other) const noexcept {
    return begin != end && other.begin != other.end && begin < other.end && other.begin < end;
  }
};

//! Throws argument_error if a buffer that is written overlaps any other buffer.
SCAPE_NOINLINE inline void expect_disjoint(caller who, std::initializer_list<named_buffer> written,
                                           std::initializer_list<named_buffer> read = {}) {
  for (auto const& buffer : written) {
    auto const check = [&](named_buffer const& other) {
      expect(&other == &buffer || !buffer.overlaps(other), who, [&] {
        return concat({buffer.name, " overlaps ", other.name, "; pass separate memory"});
      });
    };
    for (auto const& other : written) check(other);
    for (auto const& other : read) check(other);
  }
}

}  // namespace scape::detail
