// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A hierarchical job saves each part of the vector like a flat job over its nodes. Every file then
//! begins with "scapeprt", the number of parts and its part (64 bits each), and their hash. With
//! one part there is no such header.

#include <array>
#include <cstdint>
#include <ostream>
#include <string>

#include <scape/detail/checkpoint/hashing_stream.hpp>
#include <scape/detail/geometry/node_parts.hpp>

namespace scape::detail {

inline constexpr magic_bytes part_magic = {'s', 'c', 'a', 'p', 'e', 'p', 'r', 't'};

template <class = void>
void write_part(caller who, std::ostream& out, model_part part) {
  if (part.count == 1) return;
  hashing_writer to(who, out);
  to.write(part_magic);
  to.write(std::array<std::int64_t, 2>{part.count, part.index});
  to.hash();
}

//! Reads and validates the part header that follows the magic. `files` is the number of files in
//! the checkpoint.
template <class Reader>
model_part read_part(Reader& from, int files) {
  auto const [count, index] = from.value(std::array<std::int64_t, 2>{});
  from.hash();
  if (count < 1 || count > files || files % count != 0 || index < 0 || index >= count) {
    from.fail("a checkpoint of " + std::to_string(files) + " ranks cannot have part " +
              std::to_string(index) + " of " + std::to_string(count) + " ranks per node");
  }
  return {static_cast<int>(index), static_cast<int>(count)};
}

}  // namespace scape::detail
