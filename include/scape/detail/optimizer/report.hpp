// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Fills an optimizer's step_report.

#include <cmath>

#include <scape/detail/collective/transfer_buffers.hpp>
#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

//! What the host knows once a step is enqueued.
template <communicator C>
void report_traffic(optimizer_state<C>& s, transfer_sizes const& sizes) {
  auto& report = s.report;
  auto const n = static_cast<double>(s.layout.size());
  report.density = n == 0 ? 0 : static_cast<double>(s.masks.plan().total()) / n;
  report.bytes.values = sizes.received();
  report.bytes.weights = report.bytes.parameters = sizes.returned();
  report.bytes.mask = s.masks.received_bytes();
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
  if (options.statistics)
    s.history.measure(s.who("sparse_optimizer::report"), s.arrays.residual, report);
  Policy::amend_report(report, s.config, state);
}

}  // namespace scape::detail
