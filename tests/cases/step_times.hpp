// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The times in a step's report, on any backend.

#include <doctest/doctest.h>

#include <chrono>
#include <thread>

#include "support/delay_rig.hpp"

namespace scape::testing::step_times {

//! The last rank sleeps before one step. A busy machine may make another rank later still, so the
//! check repeats with a longer sleep.
template <class Backend, class Comm>
void check_sleeping_rank(Comm& comm) {
  int const sleeper = comm.size() - 1;
  for (int const variant : {0, 1, 2, 3}) {
    CAPTURE(variant);
    sparse_optimizer_options const o{.ramp_steps = 0,
                                     .max_norm = 30,
                                     .buckets = variant % 2 * 3,
                                     .delay = variant / 2,
                                     .damping = 8};
    delays::trainer<Backend, Comm> r(comm, buckets::model_layout(comm.size()), o);
    r.step();
    step_report report = r.opt.report();
    CHECK(report.late_rank == -1);  // A first step has no earlier one to count from.
    for (int milliseconds = 50; report.late_rank != sleeper || report.milliseconds.late < 25;
         milliseconds *= 2) {
      REQUIRE(milliseconds < 30'000);
      r.step();
      r.deliver();
      if (comm.rank() == sleeper)
        std::this_thread::sleep_for(std::chrono::milliseconds(milliseconds));
      r.step();
      r.deliver();
      report = r.opt.report();
    }
    auto const& ms = report.milliseconds;
    CHECK(ms.total_wait >= ms.wait);
    if (o.delay == 0) CHECK(ms.wait >= ms.transfer);
    if (comm.rank() != sleeper) continue;
    CHECK(ms.transfer > 0);
    auto const bytes = report.link_mbit_per_s * ms.transfer * 1000 / 8;
    CHECK(bytes > static_cast<double>(report.bytes.weights - 1));
    CHECK(bytes < static_cast<double>(report.bytes.total() + 1));
  }
}

}  // namespace scape::testing::step_times
