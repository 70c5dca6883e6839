// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The longest wait of a coordinate, on every backend.

#include <doctest/doctest.h>

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <vector>

#include "support/backends.hpp"
#include "support/optimizer_rig.hpp"
#include "support/rank_data.hpp"
#include "support/starved.hpp"

namespace scape::testing {

//! The bound of docs/update.md on the steps from one transfer of a coordinate to the next.
inline std::int64_t longest_wait(std::int64_t k, std::int64_t length, int lag) {
  return (5 * length + 2 * k - 1) / (2 * k) + std::max(lag, 1);
}

//! Checks in every step that each selection group sends exactly k and keeps its own bound.
template <class Backend, class Rule>
void check_waits(layout const& l, sparse_optimizer_options const& o, float scale, int steps) {
  Backend::ranks(l.shards(), [&](auto& comm) {
    optimizer_rig<Backend, Rule> r(comm, l, o);
    std::vector<int> last_sent(at(l.shard_size(comm.rank())), -1);
    int late = 0, wrong_counts = 0;
    for (int step = 0; step < steps; ++step) {
      CHECK_FALSE(r.step(starving_gradient(comm.rank(), step, l.size(), scale)).skipped);
      auto const age = r.state().age;
      auto const plan = l.plan(o.density, step < o.lag ? 0 : o.ramp(step));
      auto index = l.first_group(comm.rank());
      for (auto const& group : l.groups(comm.rank())) {
        auto const k = plan.group_k[index++];
        std::int64_t sent = 0;
        for (auto const& range : group.ranges) {
          for (auto i = at(range.begin); i < at(range.end); ++i) {
            if (k > 0 && step - last_sent[i] > longest_wait(k, group.length, o.lag)) ++late;
            if (age[i] != 0) continue;
            last_sent[i] = step;
            ++sent;
          }
        }
        if (sent != k) ++wrong_counts;
      }
    }
    CHECK(late == 0);
    CHECK(wrong_counts == 0);
  });
}

TEST_CASE_TEMPLATE("no coordinate waits longer than its selection group's bound", Backend,
                   COMMUNICATORS) {
  layout const l(400, Backend::has_ranks(2) ? 2 : 1,
                 {{.name = "a", .offset = 0, .length = 120, .density = 0.25},
                  {.name = "b", .offset = 120, .length = 280}});
  check_waits<Backend, adamw>(l, {.density = 0.1, .ramp_steps = 0}, 1e30F, 30);
  check_waits<Backend, adams>(l, {.density = 0.2, .ramp_steps = 4, .lag = 2}, 1, 20);
}

}  // namespace scape::testing
