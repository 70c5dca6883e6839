// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A model and a schedule of learning rates that take the boost through all its cases.

#include <algorithm>
#include <array>
#include <cstdint>
#include <limits>
#include <vector>

#include "damping_rig.hpp"

namespace scape::testing::damping {

//! "plain" has more elements than the boost samples.
inline layout boost_layout(int ranks) {
  return end_to_end(
      {{.name = "stack", .length = 320, .group = 1, .columns = 20, .rows = 8},
       {.name = "bias", .length = 33, .policy = span_policy::always},
       {.name = "transposed", .length = 1088, .lr_scale = 0.5F, .columns = 32, .transposed = true},
       {.name = "plain", .length = 8448, .columns = 256},
       {.name = "flat", .length = 200, .columns = 100}},
      ranks);
}

//! All gradients are NaN in this step.
inline constexpr std::int64_t skipped_step = 9;
//! Both groups have ended two windows of updates by this step.
inline constexpr std::int64_t after_two_windows = 40;

//! Group 0 warms up, decays, pauses and restarts. Group 1 begins late, at a constant rate.
inline std::array<group_arguments, 2> groups_at(std::int64_t t) {
  auto const first = t < 4 ? t + 1 : t < 12 ? 4 : t < 14 ? 0 : t < 38 ? 2 : 6;
  return {{{.lr = static_cast<float>(first) / 1024}, {.lr = t < 3 ? 0 : 0.01F}}};
}

//! Takes the next step of groups_at() with `gradient`.
template <class Trainer>
void scheduled_step(Trainer& r, std::vector<float> gradient) {
  auto const groups = groups_at(r.opt.calls());
  if (r.opt.calls() == skipped_step)
    std::ranges::fill(gradient, std::numeric_limits<float>::quiet_NaN());
  step_with(r, gradient, {.groups = groups});
}
template <class Trainer>
void drift_until(Trainer& r, std::int64_t end, int ranks_per_node = 1) {
  while (r.opt.calls() < end) {
    auto const node = r.opt.rank() / ranks_per_node;
    scheduled_step(r, drifting_gradient(r.opt.parameters(), node, r.opt.calls()));
  }
}

}  // namespace scape::testing::damping
