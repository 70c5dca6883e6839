// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What the command line sets, and the runs that follow from it.

#include <cstdint>
#include <filesystem>
#include <optional>
#include <scape/optim/options.hpp>
#include <string>
#include <vector>

#include "support/gpt.hpp"
#include "support/program.hpp"

namespace train_gpt {

//! What the demo's sparse AdamW may have apart from the other runs.
struct recipe {
  int damping = 0, delay = 0;
  double beta1 = 0.9, lr_factor = 1;
};

struct settings {
  std::string suite = "default";
  std::string optimizer = {};    // a single run instead of a suite
  std::string recipe_name = {};  // of a scape::recipe_name
  std::string wire = "float4";
  std::optional<std::int64_t> ramp = {};
  double ramp_power = 1;
  int delay = 0, damping = 0;
  std::optional<std::int64_t> delay_start = {};
  std::optional<double> lr = {};
  double warmup = 0.08, beta1 = 0.9, beta2 = 0.95, weight_decay = 0.1, clip = 1;
  std::uint64_t seed = 1, seeds = 1;

  std::string comm = support::launched().size > 1 ? "mpi" : "threads";
  std::optional<int> ranks = {};
  std::int64_t steps = 750;
  std::int64_t batch = 4;
  scape::sparse_optimizer_options sync = {};  // of the sparse runs
  recipe sparse_adamw = {};
  int block_length = 1;
  int buckets = 0, micro_batches = 1;
  std::string residual = "float32";
  support::gpt_shape shape = {};

  std::filesystem::path corpus = {};
  std::filesystem::path out = "train_gpt_out";
  std::int64_t checkpoint_every = 0;
  bool resume = false, quiet = false;

  std::string values = {};  // of all options, as text, which the ranks compare
};

struct run {
  std::string name, optimizer;
  std::string number = {};  // among all
  scape::sparse_optimizer_options sync;
  double lr = 0;
  std::uint64_t seed = 1;
  bool delayed = false;
};

//! Ends the program after --help. Throws support::usage_error.
[[nodiscard]] settings parse_settings(int argc, char const* const* argv);
//! One run of `optimizer`. The number in a sparse run's name is the density in percent.
[[nodiscard]] run make_run(settings const& s, std::string const& optimizer, double density,
                           std::uint64_t seed);
//! The single run or the suite's runs, for each seed.
[[nodiscard]] std::vector<run> make_runs(settings const& s);

//! The folder of a run's checkpoints. Its curve has the same path, with ".csv" appended.
[[nodiscard]] inline std::filesystem::path checkpoint_folder(settings const& s, run const& r) {
  return s.out / (r.name + "-seed" + std::to_string(r.seed));
}

}  // namespace train_gpt
