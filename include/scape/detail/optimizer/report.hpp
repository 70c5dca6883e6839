// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Fills an optimizer's step_report.

#include <cmath>
#include <cstdint>

#include <scape/detail/collective/transfer_buffers.hpp>
#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

//! Ends the buckets' transfers, and makes the running step's report the last one, with what the
//! host knows once its update is enqueued. `joint_block`: a rank's bytes, if all shared one
//! all-gather.
template <communicator C>
void publish_report(optimizer_state<C>& s, std::int64_t joint_block = 0) noexcept {
  auto& report = s.report = s.running;
  report.step = s.slots.calls();
  std::int64_t sent = 0;
  for (auto& b : s.buckets) {
    sent += b.plan.total();
    report.bytes.values += b.exchange().sizes().received();
    report.bytes.weights += b.exchange().sizes().returned();
    b.sent.reset();
  }
  if (joint_block > 0) report.bytes.weights = joint_block * (s.ranks() - 1);
  auto const n = s.layout.size();
  report.density = n == 0 ? 0 : static_cast<double>(sent) / static_cast<double>(n);
  report.bytes.parameters = report.bytes.weights;
  report.milliseconds.guard = report.milliseconds.check;
  report.milliseconds.mask_wait = report.milliseconds.mask;
}

//! Adds what only the state after the step knows. `state` is on the host.
template <class Policy, communicator C>
void report_state(step_report& report, optimizer_state<C> const& s, step_state const& state) {
  auto const& options = s.config.options;
  report.skipped = state.skipped;
  report.skipped_steps = state.skipped_steps;
  report.clip_factor = state.clip_factor;
  report.gradient_norm = options.max_norm > 0 ? std::sqrt(state.squared_norm) : 0;
  if (options.statistics) {
    s.history.measure(s.who("sparse_optimizer::report"), s.arrays.residual, s.layout.size(),
                      report);
  }
  Policy::amend_report(report, s.config, state);
}

}  // namespace scape::detail
