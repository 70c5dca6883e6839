// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A density that follows the link, on any backend.

#include <doctest/doctest.h>

#include <cstdint>
#include <vector>

#include "support/regroup_rig.hpp"

namespace scape::testing::adaptive {

inline constexpr std::int64_t steps = 20, skipped_step = 7;

inline sparse_optimizer_options options_with(int buckets, int delay = 1) {
  return {.density = 0.5,
          .ramp_steps = 3,
          .max_norm = 30,
          .buckets = buckets,
          .delay = delay,
          .damping = 4,
          .least_density = 0.03125};
}

//! Gives the optimizer the times of a link that is fast for 6 steps, and then slow.
inline void simulate_link(auto& optimizer) {
  detail::internals::part_state(optimizer).link->simulate = [](std::int64_t step, auto& sample) {
    sample.compute = 400;
    sample.transfer = sample.density * (step < 6 ? 100 : 4000);
  };
}

//! Trains up to step `end`, and appends each step's density. Rank 0 makes the ranks skip one step.
inline void train(auto& r, std::int64_t end, std::vector<double>& densities) {
  while (r.opt.calls() < end) {
    densities.push_back(r.opt.report().next_density);
    r.step(r.read(), r.opt.calls() == skipped_step ? 0 : -1);
  }
}

//! A run that follows a simulated link, is saved and resumes. A run that is given its densities
//! ends with the same bits.
template <class Backend, class Ranks>
void check_replay(Ranks& ranks, layout const& l, sparse_optimizer_options o) {
  using trainer = delays::trainer<Backend, Ranks>;
  std::vector<double> densities, again;
  trainer first(ranks, l, o), resumed(ranks, l, o);
  simulate_link(first.opt);
  simulate_link(resumed.opt);
  train(first, 15, densities);
  resumed.load(first.saved(), first.read());
  CHECK(resumed.opt.report().next_density == first.opt.report().next_density);
  train(resumed, steps, densities);
  resumed.deliver();
  CHECK(densities[0] == 0.125);
  CHECK(densities[8] == o.density);
  CHECK(densities[14] < 0.1);
  CHECK(resumed.opt.report().skipped_steps == 1);

  o.densities = densities;
  trainer repeated(ranks, l, o);
  train(repeated, steps, again);
  repeated.deliver();
  CHECK(again == densities);
  CHECK(same_bits(repeated.read(), resumed.read()));
}

//! On real times, all ranks choose alike and keep equal weights, also after a regroup.
template <class Backend, class Comm>
void check_real_times(Comm& comm, int buckets, regroups::witness& all) {
  auto const l = buckets::model_layout(comm.size());
  delays::trainer<Backend, Comm> first(comm, l, options_with(buckets)),
      second(comm, l, options_with(buckets));
  std::vector<double> densities;
  train(first, 10, densities);
  CHECK(regroups::move_to(comm, second, first).step == 10);
  train(second, steps, densities);
  second.deliver();
  all.sees(0, std::vector<float>(densities.begin(), densities.end()));
  all.sees(1, second.read());
}

}  // namespace scape::testing::adaptive
