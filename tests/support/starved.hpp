// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A training in which one coordinate never has a gradient.

#include <doctest/doctest.h>

#include <cmath>
#include <cstddef>
#include <cstdint>
#include <vector>

#include "optimizer_rig.hpp"
#include "rank_data.hpp"
#include "thread_backend.hpp"

namespace scape::testing {

//! Two thirds of it are tiny or zero, and would never be selected by their score.
inline std::vector<float> starving_gradient(int rank, int step, std::int64_t n, float scale) {
  auto gradient = normal_gradient(13, rank, step, n);
  for (std::size_t j = 0; j < gradient.size(); ++j) {
    gradient[j] *= j % 3 == 0 ? scale : static_cast<float>(j % 3 - 1) * 1e-6F * scale;
  }
  return gradient;
}

//! After 1000 steps from weights of 1. The last element has no gradient in any of them.
template <class Rule>
optimizer_state starved(sparse_optimizer_options const& o) {
  group_arguments const group{.lr = 4e-3F, .weight_decay = 0.1F};
  optimizer_state result;
  thread_backend::ranks(1, [&](auto& comm) {
    optimizer_rig<thread_backend, Rule> r(comm, {200, 1}, o);
    r.set_weights(std::vector<float>(200, 1));
    for (int step = 0; step < 1000; ++step) {
      r.step(starving_gradient(0, step, 200, 1), {.groups = {&group, 1}});
    }
    result = r.state();
  });
  return result;
}

template <class Rule>
void check_starved_decay() {
  for (double const density : {0.1, 0.02}) {
    auto const state = starved<Rule>({.density = density, .ramp_steps = 0});
    // The decay of the steps since the last transfer is still to come.
    auto const steps = 1000 - state.age.back();
    CHECK(state.age.back() <= 2.5 / density);
    CHECK(std::abs(double{state.weights.back()} - std::pow(1 - 4e-4, steps)) < 0.01);
  }
}

}  // namespace scape::testing
