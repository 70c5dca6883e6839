// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The forward and backward pass of mlp_task's layer. Each thread computes one output element
//! without atomics, so results are deterministic. They are written for clarity, not for speed.

#include <cstdint>

#include "paci/launch.cuh"
#include "paci/mlp_task.hpp"

namespace paci {

//! What a forward pass saves for its backward pass: task.values() elements each.
struct saved_activations {
  float* input;
  float* slope;  //!< the derivative of tanh
};

static __global__ void draw_inputs(mlp_task task, int replica, std::int64_t micro_batch, float* x) {
  int const i = thread_index();
  if (i < task.values()) x[i] = task.input(replica, micro_batch, i);
}

static __global__ void layer_forward(mlp_task task, float const* weights, float const* x, float* y,
                                     saved_activations saved) {
  int const i = thread_index(), width = task.width;
  if (i >= task.values()) return;
  int const row = i / width, unit = i % width;
  float sum = weights[width * width + unit];
  for (int k = 0; k < width; ++k) sum += weights[unit * width + k] * x[row * width + k];
  float const h = tanhf(sum);
  y[i] = x[i] + h;
  saved.input[i] = x[i];
  saved.slope[i] = 1 - h * h;
}

//! Writes the loss gradient to `dy`, and adds each squared error to `squares` unless that is null.
static __global__ void loss_gradient(mlp_task task, int replica, std::int64_t micro_batch,
                                     float const* y, float* dy, float* squares) {
  int const i = thread_index();
  if (i >= task.values()) return;
  float const error = y[i] - task.target(replica, micro_batch, i);
  dy[i] = 2 * error / static_cast<float>(task.values());
  if (squares != nullptr) squares[i] += error * error;
}

static __global__ void weight_gradient(mlp_task task, saved_activations saved, float const* dy,
                                       bool accumulate, float* gradient) {
  int const p = thread_index(), width = task.width;
  if (p >= task.parameters()) return;
  bool const bias = p >= width * width;
  int const unit = bias ? p % width : p / width;
  float sum = accumulate ? gradient[p] : 0;
  for (int row = 0; row < task.values(); row += width) {
    sum += dy[row + unit] * saved.slope[row + unit] * (bias ? 1 : saved.input[row + p % width]);
  }
  gradient[p] = sum;
}

//! There is no weight stashing: `weights` may be newer than the saved activations.
static __global__ void input_gradient(mlp_task task, float const* weights, saved_activations saved,
                                      float const* dy, float* dx) {
  int const i = thread_index(), width = task.width;
  if (i >= task.values()) return;
  int const k = i % width, row = i - k;
  float sum = dy[i];
  for (int unit = 0; unit < width; ++unit) {
    sum += dy[row + unit] * saved.slope[row + unit] * weights[unit * width + k];
  }
  dx[i] = sum;
}

}  // namespace paci
