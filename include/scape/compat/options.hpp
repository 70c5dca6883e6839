// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Definitions of the members that sparse_optimizer_options keeps for programs written against
//! 0.2a. Its deprecated fields mean:
//!
//!     legacy_recipe       that release's update formula and report; implied by the age scalings
//!     weight_decay        of every step and group, in place of step_arguments::weight_decay
//!     clip_norm           bounds the norm that `clip` names, before anything is sent; 0: no
//!     density_ramp_steps  another name of ramp_steps
//!     seed                of statistic_kind::random
//!     moment_scaling      divides the gradient in the second moment
//!     step_scaling        multiplies the step
//!     tau_max             largest staleness in both; 0: no limit
//!     offload_chunk       most elements of an offloaded residual to stage; none are staged

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <scape/compat/adam_options.hpp>
#include <scape/optim/options.hpp>

namespace scape {

//! That release's default: its update formula, float32 on the wire, no sparsity warm-up.
inline sparse_optimizer_options sparse_optimizer_options::staleness_aware(double density) {
  return {.density = density, .ramp_steps = 0, .format = wire::float32, .legacy_recipe = true};
}

//! The same with masks by |beta1 m + u| and without age scaling.
inline sparse_optimizer_options sparse_optimizer_options::literal(double density) {
  return {.density = density,
          .ramp_steps = 0,
          .format = wire::float32,
          .legacy_recipe = true,
          .statistic = statistic_kind::literal,
          .moment_scaling = age_scaling::none,
          .step_scaling = age_scaling::none};
}

//! The part that dense_optimizer takes. Throws argument_error if max_norm is set.
inline sparse_optimizer_options::operator adam_options() const {
  detail::expect(max_norm == 0, "adam_options",
                 "max_norm needs sparse_optimizer; use it with density 1");
  return {beta1,     beta2, epsilon,        weight_decay,   bias_correction,
          clip_norm, clip,  skip_nonfinite, check_agreement};
}

}  // namespace scape
