// SPDX-License-Identifier: Apache-2.0

//! @file
//! scape::rotated_adam for ctypes, as the reference of test_rotated_adam_reference.py.

#include <algorithm>
#include <cstddef>
#include <span>

#include <scape/optim/rotated_adam.hpp>

//! Steps `weights`, [rows, columns], through `gradients`, [steps, rows, columns], at the test's
//! settings. `left` and `right` receive the first bases of the rotated sides.
extern "C" void train(int steps, int rows, int columns, int second_moment, int bilateral,
                      float const* gradients, float* weights, float* left, float* right) {
  scape::rotated_adam_options options{.weight_decay = 0.1F,
                                      .refresh = scape::refresh_order::before_update};
  if (second_moment == 0) options.source = scape::rotation_source::first_moment;
  if (bilateral == 0) options.geometry = scape::rotation_geometry::unilateral;
  scape::rotated_adam adam(rows, columns, options);
  auto const size = static_cast<std::size_t>(adam.size());
  adam.step({weights, size}, {gradients, size}, 0);
  std::ranges::copy(adam.left(), left);
  std::ranges::copy(adam.right(), right);
  for (int step = 1; step < steps; ++step) {
    adam.step({weights, size}, {gradients + step * adam.size(), size}, 0.01F);
  }
}
