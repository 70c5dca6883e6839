// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What the command line of paci sets.

#include <cstdint>
#include <filesystem>
#include <optional>
#include <string>
#include <vector>

#include "support/program.hpp"
#include "training.hpp"

namespace paci {

struct settings {
  struct training training = {};
  std::string comm = support::launched().size > 1 ? "mpi" : "threads";
  int stages = 8, replicas = 1;
  std::vector<std::int64_t> windows = {1, 4, 8}, flush_windows = {8, 16};
  std::string schedule = "compare", budget = "uniform";
  std::vector<double> slower = {};  // factors of the first stages' times
  std::optional<double> target = {};
  std::uint64_t seed = 1, seeds = 1;
  std::filesystem::path corpus = {}, out = "paci_out";
  bool quick = false, quiet = false;
};

}  // namespace paci
