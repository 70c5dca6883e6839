// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The options of rotated_adam. Unlike that class, they need no Eigen.

#include <cstdint>
#include <limits>

#include <scape/error.hpp>
#include <scape/wire.hpp>

namespace scape {

//! Selects the matrices whose eigenvectors form the bases.
enum class rotation_source : std::uint8_t {
  first_moment,  //!< M M^T and M^T M of the momentum M (the paper's "1st"); needs no extra state
  second_moment  //!< running means of G G^T and G^T G of the gradient G (the paper's "2nd")
};

enum class rotation_geometry : std::uint8_t {
  unilateral,  //!< rotates only the smaller dimension, or the left side of a square matrix
  bilateral
};

enum class epsilon_place : std::uint8_t {
  outside_root,  //!< M / (sqrt(V) + eps), as in Adam and SOAP
  inside_root    //!< M / sqrt(V + eps), as in the paper on basis rotation
};

//! Whether a step refreshes the bases before or after it updates the weights.
enum class refresh_order : std::uint8_t {
  after_update,  //!< as in SOAP; the first gradient only initializes the bases
  before_update  //!< as in the paper on basis rotation; every gradient updates the weights
};

struct rotated_adam_options {
  rotation_source source = rotation_source::second_moment;
  rotation_geometry geometry = rotation_geometry::bilateral;
  std::int64_t refresh_interval = 10;  //!< steps between basis refreshes; 0 keeps the first basis
  std::int64_t dimension_limit = 10'000;  //!< longer sides are not rotated
  float beta1 = 0.9F;
  float beta2 = 0.95F;  //!< decay rate of the second moment and of the means of G G^T and G^T G
  float epsilon = 1e-8F;
  epsilon_place epsilon_at = epsilon_place::outside_root;
  float weight_decay = 0;  //!< decoupled, as in AdamW
  bool bias_correction = true;
  refresh_order refresh = refresh_order::after_update;
};

namespace detail {

inline void expect_valid(caller op, rotated_adam_options const& o) {
  expect(o.refresh_interval >= 0, op, "refresh_interval is negative; 0 keeps the first basis");
  expect(o.dimension_limit >= 0, op, "dimension_limit is negative; 0 rotates nothing");
  expect(o.beta1 >= 0 && o.beta1 < 1, op, "beta1 is outside [0, 1)");
  expect(o.beta2 >= 0 && o.beta2 < 1, op, "beta2 is outside [0, 1)");
  expect(is_finite(o.epsilon) && o.epsilon >= std::numeric_limits<float>::min(), op,
         "epsilon is not a positive number, or is denormal");
  expect(is_finite(o.weight_decay), op, "weight_decay is not finite");
}

}  // namespace detail

}  // namespace scape
