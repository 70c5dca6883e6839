// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Shard boundaries that split no tensor, for optimizers that need whole matrices, such as SOAP or
//! Muon.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <limits>
#include <span>
#include <string>
#include <vector>

#include <scape/error.hpp>
#include <scape/layout.hpp>
#include <scape/limits.hpp>

namespace scape {

namespace detail {

//! The end of the longest run of tensors from `first` on that costs at most `budget`. `sums` holds
//! the prefix sums of their costs.
inline std::size_t end_within(std::span<std::int64_t const> sums, std::size_t first,
                              std::int64_t budget) {
  auto const end = std::ranges::partition_point(
      sums.subspan(first), [&](std::int64_t sum) { return sum - sums[first] <= budget; });
  return static_cast<std::size_t>(end - sums.begin()) - 1;
}

//! Splits the tensors into `shards` consecutive groups so that the costliest group is as cheap as
//! possible, and returns that group's cost. `sums` holds the prefix sums of the tensors' costs.
inline std::int64_t least_budget(std::span<std::int64_t const> sums, int shards) {
  std::int64_t low = 0, high = sums.back();
  while (low < high) {
    auto const budget = low + (high - low) / 2;
    std::size_t next = 0;
    for (int p = 0; p < shards; ++p) next = end_within(sums, next, budget);
    if (next + 1 == sums.size()) {
      high = budget;
    } else {
      low = budget + 1;
    }
  }
  return low;
}

}  // namespace detail

//! Returns `shards` + 1 offsets for layout_options::boundaries that fall between tensors. They
//! minimize the cost of the costliest shard without reordering the tensors. The last shards may be
//! empty if one large tensor determines that cost. Every machine gets the same result.
//!
//! @param spans  as for layout: ascending from offset 0, without gaps or overlaps
//! @param costs  one per span, such as the FLOPs of its update; empty: the spans' lengths
//! Throws argument_error for invalid spans, costs or numbers of shards.
[[nodiscard]] inline std::vector<std::int64_t> tensor_boundaries(
    std::span<parameter_span const> spans, int shards, std::span<std::int64_t const> costs = {}) {
  constexpr auto who = "tensor_boundaries";
  constexpr auto largest = std::numeric_limits<std::int64_t>::max();
  detail::expect(shards >= 1, who,
                 "the number of shards is " + std::to_string(shards) + ", expected at least 1");
  detail::expect_at_most(who, "the number of shards", shards, max_shards);
  if (!costs.empty()) {
    detail::expect_equal(who, "the number of costs", std::ssize(costs), std::ssize(spans),
                         "give one per span, or none");
  }
  std::vector<std::int64_t> edges = {0}, sums = {0};
  for (std::size_t i = 0; i < spans.size(); ++i) {
    auto const& span = spans[i];
    auto const append = [&](std::vector<std::int64_t>& to, char const* what, std::int64_t value) {
      detail::expect(value >= 0 && value <= largest - to.back(), who, [&] {
        return "span '" + span.name + "' has " + what + " " + std::to_string(value) +
               ", expected 0 to " + std::to_string(largest - to.back());
      });
      to.push_back(to.back() + value);
    };
    detail::expect_equal(who, "the offset of span '" + span.name + "'", span.offset, edges.back(),
                         "spans are ascending from 0, without gaps or overlaps");
    append(edges, "length", span.length);
    append(sums, "cost", costs.empty() ? span.length : costs[i]);
  }

  auto const budget = detail::least_budget(sums, shards);
  std::vector<std::int64_t> boundaries = {0};
  std::size_t next = 0;
  for (int p = 0; p < shards; ++p) {
    next = detail::end_within(sums, next, budget);
    boundaries.push_back(edges[next]);
  }
  return boundaries;
}

}  // namespace scape
