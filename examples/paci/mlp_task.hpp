// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The synthetic regression that paci_nccl learns: inputs, targets and initial weights. They are
//! pure functions of their indices, and bitwise identical on the host and on GPUs.

#include <cmath>
#include <cstddef>
#include <cstdint>
#include <scape/config.hpp>
#include <vector>

namespace paci {

//! Every stage is one residual layer, y = x + tanh(W x + b). The loss is the mean squared error.
struct mlp_task {
  int width = 64;
  int rows = 16;  //!< samples per micro-batch

  //! Values of a micro-batch, row-major.
  [[nodiscard]] SCAPE_HOST_DEVICE int values() const { return rows * width; }
  //! Of one layer: W row-major, then b.
  [[nodiscard]] SCAPE_HOST_DEVICE int parameters() const { return (width + 1) * width; }

  //! Value `i` of a micro-batch. Each replica has data of its own.
  [[nodiscard]] SCAPE_HOST_DEVICE float input(int replica, std::int64_t micro_batch, int i) const {
    return uniform(2 * replica, micro_batch * values() + i);
  }
  //! The input plus half of its right neighbour in the row.
  [[nodiscard]] SCAPE_HOST_DEVICE float target(int replica, std::int64_t micro_batch, int i) const {
    int const neighbour = i - i % width + (i + 1) % width;
    return input(replica, micro_batch, i) + 0.5F * input(replica, micro_batch, neighbour);
  }

  [[nodiscard]] std::vector<float> initial_weights(int stage) const {
    std::vector<float> weights(static_cast<std::size_t>(parameters()));
    float const scale = 1 / std::sqrt(static_cast<float>(width));
    for (int i = 0; i < width * width; ++i) {
      weights[static_cast<std::size_t>(i)] = scale * uniform(2 * stage + 1, i);
    }
    return weights;
  }

 private:
  // In [-1, 1), from the finalizer of splitmix64.
  SCAPE_HOST_DEVICE static float uniform(int sequence, std::int64_t index) {
    auto x = (static_cast<std::uint64_t>(sequence + 1) << 48) + static_cast<std::uint64_t>(index);
    x = (x ^ (x >> 30)) * 0xbf58476d1ce4e5b9U;
    x = (x ^ (x >> 27)) * 0x94d049bb133111ebU;
    return static_cast<float>((x ^ (x >> 31)) >> 40) * 0x1p-23F - 1;
  }
};

}  // namespace paci
