// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The optimizers that the examples compare, by name.

#include <array>
#include <cstdint>
#include <memory>
#include <scape/optim/rotated_adam_options.hpp>
#include <span>
#include <string_view>

#include "basis_rotation/matrix_step.hpp"
#include "support/gpt.hpp"

namespace basis_rotation {

using scape::rotation_geometry, scape::rotation_source;

enum class algorithm : std::uint8_t { adam, nadam, rotated_adam, muon };

struct method {
  std::string_view name;
  algorithm kind = algorithm::adam;
  rotation_geometry geometry = rotation_geometry::unilateral;
  rotation_source source = rotation_source::second_moment;
};

inline constexpr std::array<method, 7> methods = {{
    {.name = "adam"},
    {"nadam", algorithm::nadam},
    {"1st-unilateral", algorithm::rotated_adam, rotation_geometry::unilateral,
     rotation_source::first_moment},
    {"1st-bilateral", algorithm::rotated_adam, rotation_geometry::bilateral,
     rotation_source::first_moment},
    {"2nd-unilateral", algorithm::rotated_adam, rotation_geometry::unilateral},
    {"2nd-bilateral", algorithm::rotated_adam, rotation_geometry::bilateral},
    {"muon", algorithm::muon},
}};

//! Throws std::invalid_argument if there is none of that name.
[[nodiscard]] method const& method_named(std::string_view name);

//! The matrices of the blocks get rotated Adam or Muon; all other tensors get plain Adam.
[[nodiscard]] inline bool is_rotated(support::tensor const& t) {
  return t.rows > 1 && t.name.starts_with("block");
}

struct step_options {
  std::int64_t refresh_interval = 10;  //!< steps; 0 keeps the first basis
  float beta1 = 0.9F;                  //!< also Muon's momentum; NAdam keeps its 0.99
  float beta2 = 0.95F;
};

//! The optimizer of one tensor. Rotated Adam refreshes before it updates, as in the paper.
[[nodiscard]] matrix_step_pointer make_step(method const& how, support::tensor const& tensor,
                                            step_options const& options = {});

//! Returns muon.hpp's optimizer, whose matrix algebra then compiles only in methods.cpp.
[[nodiscard]] matrix_step_pointer make_muon(std::int64_t rows, std::int64_t columns,
                                            float momentum);

//! scape::rotated_adam behind an interface, so that only methods.cpp compiles its matrix algebra.
class rotating_step : public matrix_step {
 public:
  [[nodiscard]] virtual std::span<float const> first_moment() const = 0;
  //! In place: into the present basis, and back.
  virtual void rotate(std::span<float> values) = 0;
  virtual void rotate_back(std::span<float> values) = 0;
};
[[nodiscard]] std::unique_ptr<rotating_step> make_rotated_adam(
    support::tensor const& tensor, scape::rotated_adam_options const& options);

}  // namespace basis_rotation
