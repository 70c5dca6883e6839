// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What every communicator does with the arguments of an operation. All sizes are bytes.
//! Texts are composed only when they are needed, since a training step allocates nothing.

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <limits>
#include <span>
#include <string>
#include <string_view>

#include <scape/error.hpp>

namespace scape::detail {

//! How errors name an operation: "all_gather of 400 bytes".
struct collective_name {
  std::string_view operation;
  std::int64_t bytes = -1;  //!< -1 where they differ between the ranks
};

inline std::string describe(collective_name const& name) {
  std::string text(name.operation);
  if (name.bytes >= 0) text += concat({" of ", name.bytes, " bytes"});
  return text;
}

//! memcpy that takes no bytes from nowhere, and the same place twice.
inline void copy_bytes(std::byte* to, std::byte const* from, std::int64_t bytes) noexcept {
  if (bytes != 0 && to != from) std::memcpy(to, from, static_cast<std::size_t>(bytes));
}

//! Checks a buffer with one block per rank.
SCAPE_NOINLINE inline void expect_blocks(caller who, std::string_view name,
                                         std::span<std::byte const> buffer,
                                         std::string_view counts_name,
                                         std::span<std::int64_t const> counts) {
  auto const named = [&](int r) { return concat({counts_name, "[", r, "]"}); };
  if (std::ssize(counts) != who.size) {
    expect_equal(who, concat({"the length of ", counts_name}), std::ssize(counts), who.size,
                 "one per rank");
  }
  std::int64_t total = 0;
  for (int r = 0; r < who.size; ++r) {
    auto const count = counts[static_cast<std::size_t>(r)];
    expect(count >= 0 && count <= std::numeric_limits<std::int64_t>::max() - total, who, [&] {
      return concat({named(r), " is ", count,
                     count < 0 ? ", expected 0 or more" : ", which overflows the sum"});
    });
    total += count;
  }
  if (std::ssize(buffer) != total) {
    expect_equal(who, concat({"the number of bytes of ", name}), std::ssize(buffer), total,
                 concat({"the sum of ", counts_name}));
  }
}

//! Where block r begins.
SCAPE_NOINLINE inline std::int64_t block_begin(std::span<std::int64_t const> counts,
                                               int r) noexcept {
  std::int64_t begin = 0;
  for (auto const count : counts.first(static_cast<std::size_t>(r))) begin += count;
  return begin;
}

//! Checks an all_gather: `send` is this rank's block of `recv`, or apart from it.
inline void expect_all_gather(caller who, std::span<std::byte const> send,
                              std::span<std::byte const> recv,
                              std::span<std::int64_t const> counts) {
  expect_blocks(who, "recv", recv, "counts", counts);
  auto const own = counts[static_cast<std::size_t>(who.rank)];
  if (std::ssize(send) != own) {
    expect_equal(who, "the number of bytes of send", std::ssize(send), own,
                 concat({"counts[", who.rank, "]"}));
  }
  if (send.empty()) return;
  auto const begin = reinterpret_cast<std::uintptr_t>(send.data());
  auto const whole = reinterpret_cast<std::uintptr_t>(recv.data());
  expect(begin == whole + static_cast<std::uintptr_t>(block_begin(counts, who.rank)) ||
             begin + send.size() <= whole || whole + recv.size() <= begin,
         who, "send overlaps recv but is not this rank's block of it; pass that or other memory");
}

inline void expect_exchange(caller who, std::span<std::byte const> send,
                            std::span<std::int64_t const> send_counts,
                            std::span<std::byte const> recv,
                            std::span<std::int64_t const> recv_counts) {
  expect_blocks(who, "send", send, "send_counts", send_counts);
  expect_blocks(who, "recv", recv, "recv_counts", recv_counts);
  auto const own = static_cast<std::size_t>(who.rank);
  if (recv_counts[own] != send_counts[own]) {
    expect_equal(who, concat({"recv_counts[", who.rank, "]"}), recv_counts[own], send_counts[own],
                 "what this rank sends to itself");
  }
}

}  // namespace scape::detail
