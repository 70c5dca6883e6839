// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What the program is asked to predict, and what the model answers.

#include <cstdint>
#include <filesystem>
#include <string>
#include <vector>

#include "cost_model.hpp"

namespace scaling {

//! A number that the prediction rests on, and where it comes from.
struct assumption {
  std::string option, what, value, basis;
};

struct settings {
  std::int64_t elements = 1'800'000'000;
  std::int64_t tokens = 4'194'304;  // of the global batch
  double flops = 4e14;              // of one rank, achieved
  std::vector<double> densities = {0.1, 0.04};
  int from = 1, to = 10'240;  // ranks
  int lag = 1, buckets = 0, delay = 0, damping = 0;
  scape::layout_options shape = {};
  bool flat = false;
  // compute is that of the whole batch on one rank
  machine on = {
      .gradient_bytes = 2, .second_moment = true, .kernel_efficiency = 0.6, .nccl_contention = 0.4};
  std::filesystem::path out = "scaling_out";
  std::vector<assumption> assumptions = {};
};

// One way to train, at every number of ranks.
struct run {
  std::string label;
  std::vector<step_prediction> steps;
};

//! Doubling from `from` to `to`, and `to` itself.
[[nodiscard]] inline std::vector<int> rank_counts(int from, int to) {
  std::vector<int> ranks;
  for (int p = from; p < to; p *= 2) ranks.push_back(p);
  ranks.push_back(to);
  return ranks;
}

}  // namespace scaling
