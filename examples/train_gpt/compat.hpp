// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The flags, update formulas and checkpoints of release 0.2a.
//!
//! Only 0.2a accepted `--device cuda`, `--wire fp16` and a density below 1e-6. A command with one
//! of them gets that release's suites, defaults and formula, and `--clip` limits each rank's own
//! gradient. Run names and reports are today's.

#include <cstdint>
#include <memory>
#include <scape/layout.hpp>
#include <span>
#include <vector>

#include "support/command_line.hpp"
#include "support/files.hpp"
#include "train_gpt/optimizer.hpp"
#include "train_gpt/report.hpp"
#include "train_gpt/settings.hpp"

namespace train_gpt::compat {

//! Call after the current options have been added.
void add_options(support::command_line& options, settings& s);
//! Call after parsing. Throws usage_error.
void apply(support::command_line const& options, settings& s);
//! Changes the runs as the old flags ask, and adds those that only an old checkpoint calls for.
void adapt_runs(settings const& s, std::vector<run>& runs);
//! Whether --resume continues a demo whose sparse AdamW has no damping, as before release 0.5.0.
[[nodiscard]] bool resumes_undamped_demo(settings const& s);

//! False with the headers of 0.3, with which bench/convergence can build this program.
template <class Options>
concept has_buckets = requires(Options options) {
  options.buckets;
};

template <class Options>
void set_buckets(Options& options, int buckets, scape::wire residual) {
  if constexpr (has_buckets<Options>) {
    options.buckets = buckets;
    options.residual_format = residual;
  } else if (buckets > 0) {
    throw support::usage_error("--buckets: this version of scape has none");
  }
}

template <class Options>
void set_ramp_power(Options& options, double power) {
  if constexpr (requires { options.ramp_power; }) {
    options.ramp_power = power;
  } else if (power != 1) {
    throw support::usage_error("--ramp-power: this version of scape has none");
  }
}

template <class Options>
void set_delay(Options& options, int delay, std::int64_t start) {
  if constexpr (requires { options.delay; }) {
    options.delay = delay;
    options.delay_start = start;
  } else if (delay != 0) {
    throw support::usage_error("--delay: this version of scape has none");
  }
}
template <class Options>
void set_damping(Options& options, int directions) {
  if constexpr (requires { options.damping; }) {
    options.damping = directions;
  } else if (directions != 0) {
    throw support::usage_error("--damping: this version of scape has none");
  }
}

//! Collective, over threads or MPI: the optimizer of a run with sync.legacy_recipe.
template <class Comm>
[[nodiscard]] std::unique_ptr<rank_optimizer> make_optimizer(Comm& comm,
                                                             scape::layout const& layout,
                                                             settings const& s, run const& r);

//! Continues from 0.2a's checkpoint of this run, if there is one, and returns its curve. Defaults
//! have changed, so the same command may ask for another training; then a usage_error names the
//! flags to add.
[[nodiscard]] std::vector<step_record> resume(rank_optimizer& optimizer, std::span<float> weights,
                                              settings const& s, run const& r);

}  // namespace train_gpt::compat
