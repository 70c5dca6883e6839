// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What a run leaves behind, and the files and tables made of it.

#include <cstdint>
#include <filesystem>
#include <scape/optim/options.hpp>
#include <string>
#include <vector>

namespace train_gpt {

//! One optimizer step as rank 0 saw it.
struct step_record {
  std::int64_t step = 0;  //!< counted from 1
  double loss = 0;        //!< mean over the ranks' batches, nats per byte
  double validation = 0;  //!< loss on the held-out text; NaN where it was not measured
  double lr = 0;
  scape::step_report sync;
};

struct run_result {
  std::string name = {};  //!< runs of one name differ in the seed alone
  std::uint64_t seed = 1;
  std::vector<step_record> steps = {};
  std::uint64_t weights_hash = 0;
  bool finished = false;
};

//! The curve of a run as CSV: a line per step.
void write_curve(std::filesystem::path const& path, std::vector<step_record> const& steps);
//! The first `count` steps of such a file, for a run that goes on from there.
[[nodiscard]] std::vector<step_record> read_curve(std::filesystem::path const& path,
                                                  std::int64_t count);

//! Writes summary.csv, a line per run, and report.html; returns the table of runs as text, and
//! with several seeds also each one's losses. `about`: what was trained. `command`: as typed.
std::string write_report(std::filesystem::path const& folder,
                         std::vector<run_result> const& results, std::string const& about,
                         std::string const& command);

}  // namespace train_gpt
