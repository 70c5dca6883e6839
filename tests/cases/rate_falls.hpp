// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The weights' quantization error after a sharp fall of the learning rate, on every communicator.

#include <algorithm>
#include <cmath>
#include <type_traits>

#include <doctest/doctest.h>

#include "cases/shares.hpp"

namespace scape::testing::damping {

TEST_CASE_TEMPLATE("restored weights get no leftovers of a much higher rate, also after a resume",
                   Backend, COMMUNICATORS) {
  in_each_mode<Backend>([](auto& ranks, int, auto o) {
    using trainer = delays::trainer<Backend, std::remove_cvref_t<decltype(ranks)>>;
    constexpr float high = 1e-1F, low = 1e-6F;
    auto const l = matrix_layout(ranks.size());
    trainer straight(ranks, l, o), resumed(ranks, l, o);
    auto const best = straight.read();
    steps_at(straight, 4, high);
    resumed.load(straight.saved(), straight.read());
    for (auto* const r : {&straight, &resumed}) {
      steps_at(*r, 1, low);
      r->deliver();
      r->set_weights(best);
      steps_at(*r, 2, low);
      r->deliver();
    }
    auto const now = straight.read();
    float most = 0;
    for (std::size_t j = 0; j < now.size(); ++j) most = std::max(most, std::abs(now[j] - best[j]));
    CHECK(most > 0);
    CHECK(most < 1000 * low);
    CHECK(same_bits(resumed.read(), now));
  });
}

}  // namespace scape::testing::damping
