// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Argument checks of the typed operations. All lengths are in elements.

#include <cstddef>
#include <cstdint>
#include <limits>
#include <span>
#include <string>
#include <string_view>

#include <scape/error.hpp>

namespace scape::detail::typed {

//! A type-erased view of a caller's buffer, with its name for error messages.
struct elements {
  std::string_view name;
  void const* data;
  std::int64_t count;

  template <class T>
  elements(std::string_view buffer_name, std::span<T> buffer) noexcept
      : name(buffer_name), data(buffer.data()), count(std::ssize(buffer)) {}
};

inline void expect_count(caller who, elements const& buffer, std::int64_t want,
                         std::string_view reason) {
  if (buffer.count == want) return;
  who.fail(std::string(buffer.name) + " has " + std::to_string(buffer.count) +
           " elements, expected " + std::to_string(want) + ", " + std::string(reason));
}

//! Throws unless `part` starts exactly `offset` bytes into `whole` or the two do not touch.
inline void expect_in_place_or_apart(caller who, elements const& part, elements const& whole,
                                     std::int64_t offset, std::size_t element_size) {
  if (part.count == 0 || whole.count == 0) return;
  auto const a = reinterpret_cast<std::uintptr_t>(part.data);
  auto const b = reinterpret_cast<std::uintptr_t>(whole.data);
  auto const a_end = a + at(part.count) * element_size;
  auto const b_end = b + at(whole.count) * element_size;
  if (a == b + at(offset) || a_end <= b || b_end <= a) return;
  who.fail(std::string(part.name) + " overlaps " + std::string(whole.name) +
           " but is not the place of this rank's elements in it; pass exactly that place or "
           "separate memory");
}

//! Checks the two buffers of an all_gather or reduce_scatter: `part` is this rank's block of
//! `whole`, which holds one block of counts[r] elements per rank.
inline void expect_blocks(caller who, elements const& part, elements const& whole,
                          std::span<std::int64_t const> counts, std::size_t element_size) {
  if (std::ssize(counts) != who.size) {
    who.fail("counts has " + std::to_string(counts.size()) + " entries, expected " +
             std::to_string(who.size) + ", one per rank");
  }
  std::int64_t total = 0, offset = 0;
  for (int r = 0; r < who.size; ++r) {
    auto const count = counts[at(r)];
    if (count < 0 || count > std::numeric_limits<std::int64_t>::max() - total) {
      who.fail("counts[" + std::to_string(r) + "] is " + std::to_string(count) +
               (count < 0 ? ", expected 0 or more" : ", which overflows the sum of counts"));
    }
    if (r == who.rank) offset = total;
    total += count;
  }
  expect_count(who, part, counts[at(who.rank)], "counts[" + std::to_string(who.rank) + "]");
  expect_count(who, whole, total, "the sum of counts");
  expect_in_place_or_apart(who, part, whole, offset * static_cast<std::int64_t>(element_size),
                           element_size);
}

//! Checks the two buffers of an all_reduce.
inline void expect_alike(caller who, elements const& send, elements const& recv,
                         std::size_t element_size) {
  expect_count(who, recv, send.count, "the length of send");
  expect_in_place_or_apart(who, send, recv, 0, element_size);
}

inline void expect_rank(caller who, std::string_view name, int rank) {
  if (rank >= 0 && rank < who.size) return;
  who.fail(std::string(name) + " is " + std::to_string(rank) + ", expected a rank from 0 to " +
           std::to_string(who.size - 1));
}

//! Checks the buffer and the peer's rank of a send or a receive.
inline void expect_message(caller who, elements const& data, std::string_view peer_name, int peer) {
  expect_rank(who, peer_name, peer);
  expect(data.data != nullptr || data.count == 0, who, [&] {
    return std::string(data.name) + " is null, but has " + std::to_string(data.count) + " elements";
  });
}

}  // namespace scape::detail::typed
