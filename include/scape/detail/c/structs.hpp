// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Reads and writes the structs of scape.h for a caller that may have been compiled with an earlier
//! release's header. Its structs are then shorter, and the fields that they lack get defaults.
//!
//! A release that appends a field must place it beyond the struct's previous size, not in its
//! padding.

#include <scape/scape.h>

#include <cstddef>
#include <cstring>
#include <string>
#include <string_view>
#include <vector>

#include <scape/detail/c/status.hpp>

namespace scape::detail::c {

//! The end of a struct's last field in the oldest header that is accepted, and its initializer.
template <class Struct>
struct c_struct;
template <>
struct c_struct<scape_settings> {
  static constexpr auto first_size = offsetof(scape_settings, checkpoint_per_site) + sizeof(bool);
  static constexpr auto initializer = "SCAPE_SETTINGS_INITIALIZER";
};
template <>
struct c_struct<scape_tensor> {
  static constexpr auto first_size = offsetof(scape_tensor, master_weights) + sizeof(void*);
  static constexpr auto initializer = "SCAPE_TENSOR()";
};
template <>
struct c_struct<scape_report> {
  static constexpr auto first_size = offsetof(scape_report, gradient_norm) + sizeof(double);
  static constexpr auto initializer = "SCAPE_REPORT_INITIALIZER";
};
template <>
struct c_struct<scape_transport> {
  static constexpr auto first_size = offsetof(scape_transport, destroy) + sizeof(void*);
  static constexpr auto initializer = "zeros and its sizeof";
};

//! Throws argument_error unless Struct can have had this size, in this release or an earlier one.
template <class Struct>
void expect_size(caller op, std::size_t size, std::string_view name) {
  constexpr auto first = c_struct<Struct>::first_size;
  expect(size >= first && size <= sizeof(Struct) && size % alignof(Struct) == 0, op, [&] {
    return concat({"the field `size` of ", name, " is ", size, ", expected ", sizeof(Struct),
                   "; start from ", c_struct<Struct>::initializer,
                   ", with a scape.h that is no newer than scape.cpp"});
  });
}

//! Returns the checked field `size` of the caller's struct, which is its first.
template <class Struct>
[[nodiscard]] std::size_t size_of(caller op, void const* given, std::string_view name) {
  std::size_t size = 0;
  std::memcpy(&size, required(op, given, name), sizeof(size));
  expect_size<Struct>(op, size, name);
  return size;
}

//! Returns `defaults`, overwritten with the fields that the caller's struct has.
template <class Struct>
[[nodiscard]] Struct read_struct(caller op, void const* given, std::string_view name,
                                 Struct defaults) {
  auto const size = size_of<Struct>(op, given, name);
  std::memcpy(&defaults, given, size);
  return defaults;
}

//! Reads `count` structs of the caller's, whose size is also their distance in the array.
template <class Struct>
[[nodiscard]] std::vector<Struct> read_structs(caller op, void const* given, std::size_t count,
                                               std::string_view kind, Struct const& defaults) {
  std::vector<Struct> all;
  for (auto const* next = static_cast<std::byte const*>(given); all.size() < count;) {
    auto const name = concat({kind, " ", all.size()});
    all.push_back(read_struct(op, next, name, defaults));
    expect(all.back().size == all.front().size, op,
           concat({"the field `size` of ", name, " differs from that of ", kind, " 0"}));
    next += all.front().size;
  }
  return all;
}

//! Writes the fields of `value` that a struct of `size` bytes has, and sets its field `size`.
template <class Struct>
void write_struct(caller op, void* to, std::size_t size, std::string_view name, Struct value) {
  expect_size<Struct>(op, size, name);
  value.size = size;
  std::memcpy(required(op, to, name), &value, size);
}

}  // namespace scape::detail::c
