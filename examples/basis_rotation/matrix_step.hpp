// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The replaceable part of the examples: the optimizer of one whole tensor.

#include <cstdint>
#include <memory>
#include <span>

namespace basis_rotation {

class matrix_step {
 public:
  virtual ~matrix_step() = default;

  //! Both spans hold the whole tensor, row by row, in host memory.
  virtual void step(std::span<float> weights, std::span<float const> gradient, float lr) = 0;
  //! The same for a gradient that was compressed. `sample` is an uncompressed but noisier gradient
  //! of the same scale, for methods that estimate curvature.
  virtual void step_compressed(std::span<float> weights, std::span<float const> gradient,
                               std::span<float const> /*sample*/, float lr) {
    step(weights, gradient, lr);
  }
  //! How often it has refreshed a basis.
  [[nodiscard]] virtual std::int64_t refreshes() const { return 0; }
};

using matrix_step_pointer = std::unique_ptr<matrix_step>;

}  // namespace basis_rotation
