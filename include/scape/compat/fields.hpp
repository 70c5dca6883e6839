// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The types of the deprecated fields of sparse_optimizer_options and rule_scalars. These fields
//! stay in core mode, because designated initializers cannot name the members of a base class.

#include <scape/config.hpp>  // first: it tells an old compiler what is wrong

#include <cstdint>

namespace scape {

//! The norm that `clip_norm` bounds. Both are of the gradient alone, without the residual.
enum class clip_scope : std::uint8_t {
  own_gradient,  //!< each rank's own gradient, by a factor of its own; no communication
  mean_square    //!< sqrt(mean over ranks of |g_i|^2), at least |mean g|; one factor for all ranks
};

//! How coordinates are ranked for the mask: by the rule's score, which for adams and adamw is
//! staleness_aware_statistic, by literal_statistic, or by random_statistic.
enum class statistic_kind : std::uint8_t { staleness_aware, literal, random };

//! The masks of the first steps, before a lagged one can have arrived.
enum class first_mask : std::uint8_t {
  dense,     //!< everything is sent
  statistic  //!< selected and gathered within the step
};

//! What happens to the first moment of a coordinate that is not in the mask.
enum class unmasked_moment : std::uint8_t { hold, decay };

//! How the age of a coordinate scales something: by 1, sqrt(tau) or tau, with tau the number of
//! steps whose gradients the value sums up.
enum class age_scaling : std::uint8_t { none, sqrt, linear };

//! The scalars of one step, the same for all coordinates of a scale range.
struct rebuild_scalars {
  float mean = 1;  //!< 1 / P
  float beta1 = 0.9F;
  float inverse_one_minus_beta1 = 10;
  float beta2 = 0.95F;
  float one_minus_beta2 = 0.05F;
  float first_correction = 1;   //!< 1 / (1 - beta1^t)
  float second_correction = 1;  //!< 1 / (1 - beta2^t)
  float learning_rate = 1e-3F;
  float epsilon = 1e-8F;
  float weight_decay = 0;
  float tau_max = 65536;
  age_scaling moment_scaling = age_scaling::sqrt;  //!< divides the gradient inside v
  age_scaling step_scaling = age_scaling::sqrt;    //!< multiplies the normalised step
};

//! Options of dense_optimizer; sparse_optimizer_options describes the members.
struct adam_options {
  float beta1 = 0.9F;
  float beta2 = 0.95F;
  float epsilon = 1e-8F;
  float weight_decay = 0;
  bool bias_correction = true;
  float clip_norm = 0;
  clip_scope clip = clip_scope::own_gradient;
  bool skip_nonfinite = true;
  bool check_agreement = false;
};

}  // namespace scape
