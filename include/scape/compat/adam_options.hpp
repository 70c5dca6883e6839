// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Option types of c2d1980's optimizers. docs/upgrading.md lists their replacements.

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

//! As sparse_optimizer's `Wire` parameter: use sparse_optimizer_options::format.
struct wire_of_options {};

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
