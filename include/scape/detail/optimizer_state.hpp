// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Converts between an optimizer's options and report on the host and its step_state.

#include <cmath>
#include <cstdint>

#include <scape/detail/messages.hpp>
#include <scape/detail/update/step_state.hpp>
#include <scape/layout.hpp>
#include <scape/optim/options.hpp>

namespace scape::detail {

[[nodiscard]] inline step_state initial_state(sparse_optimizer_options const& o) noexcept {
  step_state state;
  state.scalars = {o.beta1, o.beta2, o.epsilon};
  state.scalars.legacy = {.beta1 = o.beta1,
                          .inverse_one_minus_beta1 = state.scalars.inverse_one_minus_beta1,
                          .beta2 = o.beta2,
                          .one_minus_beta2 = 1 - o.beta2,
                          .epsilon = o.epsilon,
                          .moment_scaling = o.moment_scaling,
                          .step_scaling = o.step_scaling};
  if (o.tau_max > 0) state.scalars.legacy.tau_max = o.tau_max;
  state.bias_correction = o.bias_correction;
  return state;
}

//! The bound on the norm of a rank's own gradient; 0 if there is none.
[[nodiscard]] inline double own_norm_bound(layout const& l, sparse_optimizer_options const& o) {
  if (o.clip_norm > 0) return double{o.clip_norm};
  bool const lossy = o.format != wire::float32 || l.plan(o.density).total() < l.plan(1, 0).total();
  return lossy ? double{o.max_norm} * l.shards() : 0;
}

[[nodiscard]] inline bool clips_mean_square(sparse_optimizer_options const& o) noexcept {
  return o.clip_norm > 0 && o.clip == clip_scope::mean_square;
}

//! Fills in what the host knows once a step is enqueued.
inline void report_traffic(step_report& report, sparse_optimizer_options const& o, layout const& l,
                           int rank, send_plan const& plan, messages const& sent,
                           std::int64_t mask_bytes) {
  auto const n = l.size();
  report.density = n == 0 ? 0 : static_cast<double>(plan.total()) / static_cast<double>(n);
  auto const small = (o.skip_nonfinite || clips_mean_square(o) ? 1 : 0) + (o.max_norm > 0 ? 1 : 0);
  auto& bytes = report.bytes;
  bytes.values = messages::total(sent.from());
  bytes.weights = bytes.parameters =
      messages::total(sent.all()) - sent.all()[static_cast<std::size_t>(rank)];
  bytes.mask += mask_bytes;
  bytes.control = small * std::int64_t{sizeof(double)} * (l.shards() - 1);
  report.milliseconds.guard = report.milliseconds.check;
  report.milliseconds.mask_wait = report.milliseconds.mask;
}

//! Fills in what only the state after the step knows.
inline void report_state(step_report& report, sparse_optimizer_options const& o,
                         step_state const& state) noexcept {
  report.skipped = state.skipped;
  report.skipped_steps = state.skipped_steps;
  bool const own = o.clip_norm > 0 || (o.legacy_recipe && o.max_norm == 0);
  report.clip_factor = own ? double{state.own_clip} : state.clip_factor;
  auto const mean_norm = o.max_norm > 0 ? std::sqrt(state.squared_norm) : 0;
  report.gradient_norm = own ? state.own_norm : mean_norm;
  if (o.legacy_recipe) report.step = state.steps - (state.skipped || state.steps == 0 ? 0 : 1);
}

}  // namespace scape::detail
