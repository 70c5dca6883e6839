// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Block top-k against sorting, on every backend.

#include <doctest/doctest.h>

#include <cmath>
#include <cstdint>
#include <span>
#include <vector>

#include "cases/partitioned_topk_mask.hpp"
#include "support/rank_data.hpp"

namespace topk_cases {

//! Exact for integer scores. Blocks from element `excluded` on rank last.
inline words reference_block_mask(scape::layout const& l, scape::send_plan const& plan,
                                  std::span<float const> scores, std::int64_t excluded) {
  auto const unit = l.block_length();
  words mask(at(l.words_per_shard()));
  std::vector<float> sums(scores.size());
  for (std::int64_t i = 0; i < l.size(); ++i) sums[at(i - i % unit)] += std::fabs(scores[at(i)]);
  for (std::int64_t i = 0; i < l.size(); ++i) sums[at(i)] = sums[at(i - i % unit)];
  auto k = plan.group_k.begin();
  for (auto const& group : l.groups(0)) {
    std::vector<std::int64_t> elements;
    for (auto const& range : group.ranges) {
      for (auto i = range.begin; i < range.end; ++i) elements.push_back(i);
    }
    elements = reference::topk_order(elements, sums, [=](auto i) { return i >= excluded; });
    elements.resize(at(*k++));
    for (auto const i : elements) mask[at(i / 64)] |= mask_word{1} << (i % 64);
  }
  return mask;
}

TEST_CASE_TEMPLATE("block top-k takes the blocks of the largest mean magnitude", Backend,
                   CONTEXTS) {
  using enum scape::span_policy;
  constexpr std::int64_t n = 3001, excluded = 2000;
  auto scores =
      make<Backend>([](auto, auto, auto& r) { return static_cast<float>(r() % 9) - 4; }, n);
  scores[500] = nan;
  scores[600] = -infinity;
  for (int const unit : {8, 16}) {
    scape::layout const l(n, 1,
                          {{.length = 1003},
                           {.offset = 1003, .length = 30, .policy = frozen},
                           {.offset = 1033, .length = 5},
                           {.offset = 1038, .length = 400, .density = 0.5},
                           {.offset = 1438, .length = 20, .policy = always},
                           {.offset = 1458, .length = 42, .density = 0},
                           {.offset = 1500, .length = 1501}},
                          {.block_length = unit});
    fixture<Backend> select(l);
    typename Backend::template vector<mask_word> exclude(at(l.words_per_shard()));
    scape::detail::set_range(exclude, {excluded - 3, n});
    for (double const density : {0.0, 0.001, 0.1, 0.9, 1.0}) {
      auto const plan = l.plan(density);
      CHECK(select(plan.group_k, scores) == reference_block_mask(l, plan, scores, n));
      CHECK(select(plan.group_k, scores, {.exclude = exclude}) ==
            reference_block_mask(l, plan, scores, excluded));
    }
    auto ragged = l.plan(0.1).group_k;
    ++ragged[0];
    CHECK_THROWS_AS(select(ragged, scores), scape::argument_error);
  }
}

}  // namespace topk_cases
