// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The overload of single_buffer_moment_rebuild that takes rebuild_scalars, on every backend.

#include <doctest/doctest.h>

#include <algorithm>
#include <cstdint>
#include <span>
#include <vector>

#include "support/raises.hpp"
#include "support/rebuild_rig.hpp"

namespace scape::testing {

TEST_CASE_TEMPLATE("the rebuild with scalars by value keeps the formula of c2d1980", Backend,
                   COMMUNICATORS) {
  std::vector<parameter_span> spans(100);  // more ranges than one launch takes
  for (std::int64_t i = 0; i < 100; ++i) {
    spans[at(i)] = {.offset = 20 * i,
                    .length = 20,
                    .policy = i == 70 ? span_policy::frozen : span_policy::sparse,
                    .lr_scale = static_cast<float>(i % 3)};
  }
  with_rigs<Backend>(1, {{2000, 2, spans}, 0.4}, [&](auto& r) {
    rebuild_rig<Backend> s{r};
    std::ranges::fill(s.m, 2.0F);
    std::ranges::fill(s.age, std::uint16_t{3});
    auto const sums = r.filled(r.p.plan.counts[1], 4);
    // Exact: u = 2, m = 3, g = 2 u / sqrt(4) = 2, v = 1, and the step is sqrt(4) m / (1 + 1) = 3.
    rebuild_scalars const scalars{.mean = 0.5F,
                                  .beta1 = 0.5F,
                                  .inverse_one_minus_beta1 = 2,
                                  .beta2 = 0.75F,
                                  .one_minus_beta2 = 0.25F,
                                  .learning_rate = 1,
                                  .epsilon = 1};
    r.run(true, [&] {
      single_buffer_moment_rebuild<adamw>(s.ctx, r.p.l, 1, s.mask, std::span<float const>(sums),
                                          scalars, unmasked_moment::decay, s.state, s.weights);
    });
    int wrong = 0;
    for (std::size_t i = 0; i < s.n; ++i) {
      auto const element = s.first + i;
      auto const expected = std::ranges::binary_search(r.p.selected, element)
                                ? floats{3, 1, 0, 1 - 3 * spans[element / 20].lr_scale}
                                : floats{r.p.frozen[element] != 0 ? 2.0F : 1.0F, 0, 4, 1};
      wrong +=
          expected == floats{s.m[i], s.v[i], static_cast<float>(s.age[i]), s.weights[i]} ? 0 : 1;
    }
    CHECK(wrong == 0);
    CHECK(rejects([&] { rebuild_schedule<typename Backend::context>(r.p.l, 1); }, {"lr_scale"}));
  });
}

}  // namespace scape::testing
