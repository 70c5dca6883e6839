// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Fills an optimizer's step_report.

#include <cmath>
#include <cstdint>
#include <utility>

#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

//! Ends the buckets' transfers, and returns the current step's report with the fields that the host
//! knows without waiting for the device. With buckets, the bytes of the all-to-alls and of a shared
//! all-gather were already counted. The byte counts exclude checksums.
template <communicator C>
[[nodiscard]] SCAPE_NOINLINE step_report end_transfers(optimizer_state<C>& s) noexcept {
  auto report = s.running;
  std::int64_t sent = 0;
  for (auto& b : s.buckets) {
    sent += b.plan.total();
    if (!s.intake) report.bytes.values += b.exchange().sizes().received();
    if (s.running.bytes.weights == 0) report.bytes.weights += b.exchange().sizes().returned();
    b.sent.reset();
  }
  auto const seals = std::ssize(s.buckets) * (s.ranks() - 1) * seal_bytes<C>;
  report.bytes.values -= seals;
  report.bytes.weights -= seals;
  auto const n = s.layout.size();
  report.density = n == 0 ? 0 : static_cast<double>(sent) / static_cast<double>(n);
  return report;
}

//! Returns the bytes that the report's step has received within its timed transfer. Without the
//! delay, the mask travels beside the next forward pass, and buckets beside the backward pass.
template <communicator C>
[[nodiscard]] std::int64_t timed_bytes(step_report const& report, optimizer_state<C> const& s) {
  if (s.delay && report.step >= s.config.delay_start()) return report.bytes.total();
  return report.bytes.weights + (s.intake ? 0 : report.bytes.values);
}

template <communicator C>
SCAPE_COLD void advise_adaptive(optimizer_state<C>& s) {
  if (s.config.follows_link() || s.noise_rank() != 0) return;
  if (std::exchange(s.has_advised_adaptive, true)) return;
  warn(s.who(),
       "the steps have waited for the link for over a minute; the recipe `adaptive` "
       "sends only what their compute can hide");
}

//! Fills in the report's skip decision, clip factor, gradient norm, times and statistics. `state`
//! is the step_state after the step, in host memory.
template <communicator C>
void report_state(step_report& report, optimizer_state<C>& s, step_state const& state) {
  auto const& options = s.config.options;
  report.skipped = state.skipped;
  report.skipped_steps = state.skipped_steps;
  report.clip_factor = state.clip_factor;
  // With a delay, options.max_norm may already belong to a later step, so always report the norm.
  report.gradient_norm = options.max_norm > 0 || s.delay ? std::sqrt(state.squared_norm) : 0;
  auto const& times = state.clock.shown;
  report.milliseconds = {times.wait, times.transfer, times.late, times.total_wait};
  report.late_rank = times.late_rank;
  auto const megabits = 8e-6 * static_cast<double>(timed_bytes(report, s));
  report.link_mbit_per_s = times.transfer > 0 ? 1e3 * megabits / report.milliseconds.transfer : 0;
  if (times.is_link_bound && s.binding.audits) advise_adaptive(s);
  if (options.statistics) {
    s.history.measure(s.who("sparse_optimizer::report"), s.arrays.residual, s.layout.size(),
                      report);
  }
}

//! Makes the skip decision, norm and clip factor of the step being applied visible to the trainer.
//! `calls` is the number of steps that the trainer has ended, including skipped ones. With a
//! delay, `also` runs in the same launch.
template <communicator C, class Also = do_nothing>
void report_outcome(caller op, typename C::context_type const& ctx, optimizer_state<C>& s,
                    std::int64_t calls, Also const& also = {}) {
  using state_type = optimizer_state<C>;
  show_outcome const outcome{s.arrays.state, s.trainer_state(), calls};
  if (s.delay) state_type::runtime::run(op, ctx, in_order(outcome, also));
  if constexpr (state_type::on_host) report_state(s.report, s, *s.arrays.state);
}

}  // namespace scape::detail
