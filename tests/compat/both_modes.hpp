// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A training that one program compiles in both modes.

#include <cstddef>
#include <vector>

#include <scape/comm/threads.hpp>
#include <scape/optim/adams.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/make_optimizer.hpp>

namespace scape::testing {

//! Collective. Returns the weights after some steps.
using training = std::vector<float>(thread_communicator&, sparse_optimizer_options const&);

// In both_modes_core.cpp.
training train_adamw_in_core, train_adams_in_core;

SCAPE_BEGIN_MODE

template <class Rule>
std::vector<float> train_with(thread_communicator& comm, sparse_optimizer_options const& options) {
  std::vector<float> weights(700), gradient(weights.size());
  auto optimizer = make_optimizer<Rule>(comm, layout(std::ssize(weights), comm.size()), options);
  for (int step = 0; step < 25; ++step) {
    for (std::size_t i = 0; i < weights.size(); ++i) {
      gradient[i] = weights[i] - static_cast<float>(i % 13) * static_cast<float>(comm.rank() + 1);
    }
    optimizer.step(weights, gradient, {.lr = 0.01F});
  }
  return weights;
}

SCAPE_END_MODE
}  // namespace scape::testing
