// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Fades damping in during a sparsity warm-up, so that a run begins as AdamW.
//!
//! Damping counters staleness, which the first, dense steps do not have. A new model also has to
//! move along the very directions that damping shrinks. So a direction keeps k^s instead of k,
//! where the strength s grows from 0 to 1 with the square of the step.

#include <algorithm>
#include <cmath>
#include <cstdint>

#include <scape/config.hpp>

namespace scape::detail {

//! Damping fades in during a sparsity warm-up, but for at most this many steps.
inline constexpr std::int64_t fade_steps = 64;

//! How much of damping's strength is still withheld. Checkpoints store it, and it never grows, so a
//! resumed run is damped at least as strongly as it was.
struct damping_fade {
  static constexpr std::int16_t whole = 256;

  //! In units of 1 / whole. It equals `whole` only until the first bases are adopted.
  std::int16_t withheld = 0;

  //! Returns the fade of the bases that are adopted in `step` of a warm-up of `length` steps.
  [[nodiscard]] static constexpr damping_fade at(std::int64_t step, std::int64_t length) noexcept {
    // Early bases are at most 4 steps apart, so the last ones of the warm-up have full strength.
    auto const end = std::min(length, fade_steps) - 4;
    if (step >= end) return {};
    auto const left = whole * (end * end - step * step) / (end * end);
    return {static_cast<std::int16_t>(std::min<std::int64_t>(left, whole - 1))};
  }

  [[nodiscard]] SCAPE_HOST_DEVICE bool is_under_way() const noexcept {
    return withheld > 0 && withheld < whole;
  }

  //! Returns kept^s as a product of square roots, which unlike pow() round equally everywhere.
  [[nodiscard]] SCAPE_HOST_DEVICE double faded(double kept) const noexcept {
    if (withheld == 0) return kept;
    double power = 1;
    for (int bit = whole / 2; bit > 0; bit /= 2) {
      kept = std::sqrt(kept);
      if (((whole - withheld) & bit) != 0) power *= kept;
    }
    return power;
  }
};

}  // namespace scape::detail
