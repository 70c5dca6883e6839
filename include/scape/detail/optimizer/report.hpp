// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Fills an optimizer's step_report.

#include <cmath>
#include <cstdint>

#include <scape/detail/collective/transfer_buffers.hpp>
#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

//! What the host knows once a step is enqueued: first this for each transfer, then the next.
inline void report_traffic(step_report& report, transfer_sizes const& sizes) noexcept {
  report.bytes.values += sizes.received();
  report.bytes.parameters = report.bytes.weights += sizes.returned();
}
inline void report_density(step_report& report, std::int64_t sent, std::int64_t n) noexcept {
  report.density = n == 0 ? 0 : static_cast<double>(sent) / static_cast<double>(n);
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
