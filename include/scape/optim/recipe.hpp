// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The settings that scape recommends. The C interface and the PyTorch package read them here.

#include <cstdint>

#include <scape/error.hpp>
#include <scape/layout.hpp>
#include <scape/optim/options.hpp>

namespace scape {

//! Names a set of settings. A later release may recommend other values under the same name.
enum class recipe_name : std::uint8_t {
  //! Damping, the delay and a short sparsity warm-up. Keep AdamW's learning rate and betas.
  recommended,
  //! The same with about a fifth of the bytes, for links on which the delay cannot hide a
  //! recommended step. Give it twice AdamW's learning rate.
  slow_links,
  //! The density follows the link, so results depend on timing. Keep AdamW's learning rate.
  adaptive
};

//! A recipe's values. Change any of them before you make the layout and the optimizer.
struct recipe_settings {
  sparse_optimizer_options options;
  layout_options shards;  //!< The last argument of the layout's constructor.
};

//! Returns the values of a recipe. Every span of the layout then needs parameter_span::columns, and
//! the run must end with deliver().
//!
//! Clipping stays off until you set `max_norm`. Two recommendations change the trainer's calls, and
//! so are not among the values: `buckets` for a trainer that calls add_gradient() in its backward
//! pass, and host_staged_communicator on GPUs. Throws argument_error if `name` is no recipe.
[[nodiscard]] inline recipe_settings settings_of(recipe_name name) {
  detail::expect(name <= recipe_name::adaptive, "settings_of", "the argument is not a recipe");
  recipe_settings result{
      {.ramp_steps = detail::default_ramp_steps, .delay = 1, .damping = detail::default_damping},
      {}};
  if (name != recipe_name::recommended) {
    result.options.format = wire::ternary;
    result.shards.block_length = 16;
  }
  if (name == recipe_name::slow_links) {
    result.options.density = 0.055;
    result.options.damping = 16;
  }
  if (name == recipe_name::adaptive) {
    result.options.density = 0.25;
    result.options.least_density = 0.046875;
    result.options.ramp_steps = 16;
  }
  result.shards.balance = result.options.density;
  return result;
}

}  // namespace scape
