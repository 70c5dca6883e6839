// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <limits>
#include <numeric>
#include <random>
#include <span>
#include <string>
#include <vector>

#include <scape/tensor_boundaries.hpp>

#include "support/raises.hpp"

namespace scape::testing {
namespace {

using numbers = std::vector<std::int64_t>;

std::vector<parameter_span> spans_of(numbers const& lengths) {
  std::vector<parameter_span> spans;
  std::int64_t offset = 0;
  for (auto const length : lengths) {
    spans.push_back(
        {.name = "t" + std::to_string(spans.size()), .offset = offset, .length = length});
    offset += length;
  }
  return spans;
}

//! Tries every way to cut.
std::int64_t best_largest_cost(std::span<std::int64_t const> costs, int shards) {
  auto best = std::reduce(costs.begin(), costs.end());
  std::int64_t first = 0;
  for (std::size_t i = 0; shards > 1 && i < costs.size(); ++i) {
    first += costs[i];
    best = std::min(best, std::max(first, best_largest_cost(costs.subspan(i + 1), shards - 1)));
  }
  return best;
}

TEST_CASE("boundaries by hand") {
  auto const spans = spans_of({10, 1, 1, 8, 5, 5});
  CHECK(tensor_boundaries(spans, 1) == numbers{0, 30});
  CHECK(tensor_boundaries(spans, 3) == numbers{0, 10, 20, 30});
  CHECK(tensor_boundaries(spans, 4) == numbers{0, 10, 20, 30, 30});
  CHECK(tensor_boundaries(spans, 2, numbers{0, 0, 0, 1, 1, 2}) == numbers{0, 25, 30});
  CHECK(tensor_boundaries({}, 2) == numbers{0, 0, 0});
  constexpr auto largest = std::numeric_limits<std::int64_t>::max();
  CHECK(tensor_boundaries(spans_of({3, 4}), 2, numbers{largest - 1, 1}) == numbers{0, 3, 7});
}

TEST_CASE("no tensor is cut, no other cut is better, and a layout takes the result") {
  std::mt19937 random(1);  // NOLINT(bugprone-random-generator-seed): reproducible
  auto const draw = [&](std::size_t count, unsigned least) {
    numbers values(count);
    for (auto& value : values) value = static_cast<std::int64_t>(least + random() % 40);
    return values;
  };
  for (int trial = 0; trial < 300; ++trial) {
    auto const lengths = draw(1 + random() % 9, 1);
    auto const given = trial % 2 == 0 ? numbers{} : draw(lengths.size(), 0);
    auto const& costs = given.empty() ? lengths : given;
    auto const spans = spans_of(lengths);
    int const shards = 1 + trial % 5;
    layout const cut(spans.back().offset + spans.back().length, shards, spans,
                     {.boundaries = tensor_boundaries(spans, shards, given)});
    numbers totals(static_cast<std::size_t>(shards));
    int owner = 0;
    for (std::size_t i = 0; i < spans.size(); ++i) {
      while (spans[i].offset >= cut.begin(owner + 1)) ++owner;
      CHECK(spans[i].offset + spans[i].length <= cut.begin(owner + 1));
      totals[static_cast<std::size_t>(owner)] += costs[i];
    }
    CHECK(std::ranges::max(totals) == best_largest_cost(costs, shards));
  }
}

TEST_CASE("wrong arguments are named") {
  auto spans = spans_of({3, 4});
  auto const with = [&](int shards, numbers const& costs) {
    return [=] { (void)tensor_boundaries(spans, shards, costs); };
  };
  CHECK(rejects(with(0, {}), {"tensor_boundaries", "shards is 0"}));
  CHECK(rejects(with(max_shards + 1, {}), {"the number of shards"}));
  CHECK(rejects(with(2, {1}), {"the number of costs is 1, expected 2"}));
  CHECK(rejects(with(2, {1, -1}), {"span 't1' has cost -1"}));
  CHECK(rejects(with(2, {std::numeric_limits<std::int64_t>::max(), 1}), {"expected 0 to 0"}));
  spans[1].length = -4;
  CHECK(rejects(with(2, {}), {"span 't1' has length -4"}));
  spans[1].offset = 5;
  CHECK(rejects(with(2, {}), {"the offset of span 't1' is 5, expected 3"}));
}

}  // namespace
}  // namespace scape::testing
