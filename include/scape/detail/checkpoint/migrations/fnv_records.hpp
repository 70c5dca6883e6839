// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Readers for the records of release 0.2a, whose checksum is FNV-1a instead of XXH64.

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <istream>
#include <optional>
#include <span>

#include <scape/detail/checkpoint/hashing_stream.hpp>
#include <scape/error.hpp>

namespace scape::detail::migrations {

//! 64-bit FNV-1a, with eight bytes to a round.
class fnv1a {
 public:
  void add(std::uint64_t word) noexcept { hash_ = (hash_ ^ word) * 0x100000001b3U; }
  void add(std::span<std::byte const> bytes) noexcept {
    std::uint64_t word = 0;
    for (; bytes.size() >= sizeof(word); bytes = bytes.subspan(sizeof(word))) {
      std::memcpy(&word, bytes.data(), sizeof(word));
      add(word);
    }
    word = 0;
    if (!bytes.empty()) {
      std::memcpy(&word, bytes.data(), bytes.size());
      add(word);
    }
  }
  [[nodiscard]] std::uint64_t value() const noexcept { return hash_; }

 private:
  std::uint64_t hash_ = 0xcbf29ce484222325U;
};

//! The checksum pads each read to a multiple of 8 bytes, so a field that is read in pieces must be
//! split at multiples of 8 bytes.
using fnv_reader = basic_hashing_reader<fnv1a>;

//! Returns a reader for a stream whose magic and version have been consumed.
[[nodiscard]] inline fnv_reader reader_after(caller who, std::istream& in, magic_bytes const& magic,
                                             std::uint64_t version) {
  fnv1a hash;
  hash.add(std::as_bytes(std::span(magic)));
  hash.add(version);
  return {who, in, hash};
}

//! Returns a reader for the rest of a rotated_adam's state if that has version 1, which differs
//! from today's only in its checksum.
[[nodiscard]] inline std::optional<fnv_reader> rotated_adam_reader(caller who, std::istream& in,
                                                                   magic_bytes const& magic,
                                                                   std::uint64_t version) {
  if (version != 1) return std::nullopt;
  return reader_after(who, in, magic, version);
}

}  // namespace scape::detail::migrations
