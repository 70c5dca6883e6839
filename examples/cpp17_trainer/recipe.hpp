// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What the dense, the threaded and the NCCL run share: data, schedule, and when to skip a step.

#include <cstddef>
#include <cstdint>
#include <limits>

#include "model.hpp"

namespace trainer {

constexpr int ranks = 2;
constexpr std::int64_t steps = 600, corrupt_step = 300;
constexpr float skip_norm = 20;

inline float learning_rate(std::int64_t step) {
  return 0.005F * (1 - static_cast<float>(step) / steps);
}

inline float validation_loss(model& net) { return net.forward(1); }

//! Calls ready(tensor, gradient) during the backward pass. Once the norm of this rank's gradient
//! has passed skip_norm, its tensors get a NaN: scape drops them, and all ranks skip the step.
template <class Ready>
void forward_and_backward(model& net, std::int64_t step, int rank, Ready const& ready) {
  bool const corrupt = step == corrupt_step && rank == 1;
  net.forward(static_cast<unsigned>(2 + step * ranks + rank), corrupt ? 1e4F : 1);
  float square = 0;
  net.backward([&](std::size_t tensor, float* gradient) {
    for (std::size_t i = 0; i < lengths[tensor % kinds]; ++i) square += gradient[i] * gradient[i];
    if (square > skip_norm * skip_norm) gradient[0] = std::numeric_limits<float>::quiet_NaN();
    ready(tensor, gradient);
  });
}

}  // namespace trainer
