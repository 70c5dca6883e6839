// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The steps that wait after a jump of the learning rate, on every communicator.

#include <type_traits>

#include <doctest/doctest.h>

#include "cases/damping.hpp"

namespace scape::testing::damping {

// The gradients ignore the weights, so the delay decides only when an update arrives.
TEST_CASE_TEMPLATE("steps after a jump of the rate apply their own update, also after a resume",
                   Backend, COMMUNICATORS) {
  in_each_mode<Backend>([](auto& ranks, int, auto o) {
    if (o.delay == 0) return;
    using trainer = delays::trainer<Backend, std::remove_cvref_t<decltype(ranks)>>;
    constexpr float low = 1e-4F, high = 3e-3F;
    auto const l = matrix_layout(ranks.size());
    trainer straight(ranks, l, o), resumed(ranks, l, o);
    o.delay = 0;
    trainer undelayed(ranks, l, o);
    steps_at(undelayed, 32, low);
    undelayed.opt.synchronize();
    steps_at(straight, 33, low);
    CHECK(same_bits(straight.read(), undelayed.read()));
    straight.opt.synchronize();
    steps_at(undelayed, 1, low);
    for (int t = 0; t < 3; ++t) {
      resumed.load(straight.saved(), straight.read());
      for (auto* const r : {&undelayed, &straight, &resumed}) {
        steps_at(*r, 1, high);
        r->opt.synchronize();
        CHECK(same_bits(r->read(), undelayed.read()));
      }
      CHECK(same_bits(resumed.saved(), straight.saved()));
    }
  });
}

}  // namespace scape::testing::damping
