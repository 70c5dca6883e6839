// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Shard boundaries that make the longest message as short as possible.

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/wire.hpp>

namespace scape::detail {

//! A range of elements that each add `cost` to the size of a message. The range starts at the
//! previous run's `end`.
struct cost_run {
  std::int64_t end;
  std::int64_t cost;
};

//! Returns what one element adds to a message on average at this density. The cost is in fixed
//! point, so that all machines compute the same boundaries. It includes the quantization block's
//! scale and padding, which take as much room as three 4-bit values.
inline std::int64_t element_cost(double density) noexcept {
  constexpr std::int64_t unit = 1 << 16;
  return std::llround(density * unit) + 3 * unit / window_length;
}

//! Greedily makes each shard as long as possible, up to a cost of `budget` and `longest` elements.
//! If the budget is too small, the last returned boundary lies before the vector's end.
inline std::vector<std::int64_t> fill_shards(std::span<cost_run const> runs, int shards,
                                             std::int64_t alignment, std::int64_t longest,
                                             std::int64_t budget) {
  auto const n = runs.back().end;
  std::vector<std::int64_t> boundaries = {0};
  for (int p = 0; p < shards; ++p) {
    auto end = boundaries.back(), left = budget;
    auto const limit = std::min(end + longest, n);
    auto const is_past = [&](cost_run const& r) { return r.end <= end; };
    for (auto run = std::partition_point(runs.begin(), runs.end(), is_past); end < limit; ++run) {
      auto const taken = std::min(std::min(run->end, limit) - end, left / run->cost);
      left -= taken * run->cost;
      end += taken;
      if (end < run->end) break;
    }
    boundaries.push_back(end == n ? n : end / alignment * alignment);
  }
  return boundaries;
}

//! Returns the boundaries that minimize the largest shard cost, found by bisection. `runs` must not
//! be empty, and `shards` shards of `longest` elements, rounded down to the alignment, must be
//! enough to cover all runs.
inline std::vector<std::int64_t> balanced_boundaries(std::span<cost_run const> runs, int shards,
                                                     std::int64_t alignment, std::int64_t longest) {
  std::int64_t too_little = 0, enough = longest * element_cost(1);
  while (enough - too_little > 1) {
    auto const budget = (too_little + enough) / 2;
    bool const covers =
        fill_shards(runs, shards, alignment, longest, budget).back() == runs.back().end;
    (covers ? enough : too_little) = budget;
  }
  return fill_shards(runs, shards, alignment, longest, enough);
}

}  // namespace scape::detail
