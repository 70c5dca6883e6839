// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Reads the header of the weights in a runless set. It holds only the magic, the total length n,
//! and the shard's offset and length. The values follow as they do today.

#include <array>
#include <cstdint>

#include <scape/detail/checkpoint/migrations/fnv_records.hpp>
#include <scape/detail/checkpoint/rank_file.hpp>

namespace scape::detail::migrations {

//! Returns the range that the weights occupy in the vector of n weights.
inline index_range read_runless_weights_header(fnv_reader& from, std::int64_t n) {
  from.expect_magic(weights_magic, "a checkpoint of weights");
  auto const [length, begin, count] = from.value(std::array<std::int64_t, 3>{});
  from.expect_same("the model size differs: the weight count n", length, n);
  return checked_weights_range(from, n, begin, count);
}

}  // namespace scape::detail::migrations
