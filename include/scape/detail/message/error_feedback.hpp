// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The inputs of the pass that accumulates a gradient and packs what is sent.

#include <scape/config.hpp>
#include <scape/detail/mask/masked_shards.hpp>

namespace scape::detail {

//! u = coefficient * gradient + residual; the residual keeps the part of u that is not sent.
//! Gradient is a pointer or a tensor_view.
template <class Gradient, class Visitor = ignore_element>
struct error_feedback {
  Gradient gradient;
  float* residual;
  float coefficient;
  float const* stored_coefficient = nullptr;  //!< in the context's memory; takes precedence
  //! Called as (index in the shard, gradient) for the trained elements of this rank's shard.
  Visitor visit_own = {};
  bool clips_outliers = false;  //!< see outliers.hpp
  bool only_messages = false;   //!< on the host: writes those for other ranks, and nothing else

  [[nodiscard]] SCAPE_HOST_DEVICE float factor() const noexcept {
    return stored_coefficient == nullptr ? coefficient : *stored_coefficient;
  }
};

}  // namespace scape::detail
