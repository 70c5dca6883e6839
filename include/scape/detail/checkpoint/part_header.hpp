// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A hierarchical job saves each part of the vector like a flat job over its nodes. Every file then
//! begins with "scapeprt", the number of parts and its part (64 bits each), and their hash. With
//! one part there is no such header.

#include <array>
#include <cstdint>
#include <istream>
#include <ostream>
#include <string>

#include <scape/detail/checkpoint/hashing_stream.hpp>

namespace scape::detail {

struct checkpoint_part {
  int index = 0;
  int count = 1;  //!< ranks per node

  //! Files are numbered node by node.
  [[nodiscard]] int file_of(int node) const noexcept { return node * count + index; }

  //! Of a checkpoint with so many files.
  [[nodiscard]] int nodes(caller who, int files) const {
    if (files % count == 0) return files / count;
    fail_checkpoint(who, "a checkpoint of " + std::to_string(files) + " ranks does not have " +
                             std::to_string(count) + " ranks per node, as this job does");
  }

  void write(caller who, std::ostream& out) const {
    if (count == 1) return;
    hashing_writer to(who, out);
    to.write(part_magic);
    to.write(std::array<std::int64_t, 2>{count, index});
    to.hash();
  }
  void read(caller who, std::istream& in) const {
    if (count == 1) return;
    hashing_reader from(who, in);
    from.expect_magic(part_magic, "a hierarchical checkpoint; a flat one needs the flat optimizer");
    auto const [parts, part] = from.value(std::array<std::int64_t, 2>{});
    from.hash();
    from.expect_same("the number of ranks per node", parts, std::int64_t{count});
    from.expect_same("the rank within the node", part, std::int64_t{index});
  }
};

}  // namespace scape::detail
