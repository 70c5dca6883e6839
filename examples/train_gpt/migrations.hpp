// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! How --resume continues the runs that earlier releases of this program left in its output folder.

#include <optional>
#include <span>
#include <vector>

#include "train_gpt/optimizer.hpp"
#include "train_gpt/report.hpp"
#include "train_gpt/settings.hpp"

namespace train_gpt::migrations {

//! The --damping that gives a stored demo its own settings: 0 before release 0.5.0, and 8 for the
//! suite `quick` of 0.7.0. Empty if the demo has today's settings, or has not begun.
[[nodiscard]] std::optional<int> damping_of_demo(settings const& s);

//! Adds the stored runs of release 0.2a's preset `literal`, which continue with their rule's
//! present formula. One of them replaces a single run that has not begun.
void add_literal_runs(settings const& s, std::vector<run>& runs);

//! Continues from release 0.2a's checkpoint of this run, if there is one, and returns its curve.
//! If the command asks for other settings, a usage_error names the flags to add.
[[nodiscard]] std::vector<step_record> resume(rank_optimizer& optimizer, std::span<float> weights,
                                              settings const& s, run const& r);

}  // namespace train_gpt::migrations
