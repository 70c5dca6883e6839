// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Says which steps of a damped run wait for the network, because a learning rate has jumped.
//!
//! At a rate far above its past, a model changes as fast as at the start of a run, and gradients
//! that are one step old make it overshoot. Such a stage therefore begins as a run does, with steps
//! that apply their own weight update. The decision depends on the rates alone, so all ranks reach
//! it without a message.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>
#include <vector>

#include <scape/update_rule.hpp>

namespace scape::detail {

//! What one parameter group remembers of its learning rates. Checkpoints store its bytes.
struct rate_history {
  //! A rate jumps if it exceeds the level by this factor. Smaller rises cost no loss.
  static constexpr float jump = 4;
  //! The level rises by at most this factor per step, so a rise over a few steps is a jump too.
  static constexpr float growth = 1.02F;
  //! The first steps set the level freely. After them, a linear or quadratic warm-up is no jump.
  static constexpr std::int32_t free_steps = 32;
  //! This many steps wait after a jump, as many as in the recipes' warm-up.
  static constexpr std::int32_t pause = 64;

  float level = 0;         //!< The highest rate that the group is used to.
  std::int32_t steps = 0;  //!< The steps so far, counted up to free_steps.
  std::int32_t waits = 0;  //!< How many of the next steps have to wait.

  //! Notes the rate of a step, and returns whether that step has to wait.
  [[nodiscard]] bool follow(float rate) noexcept {
    if (steps < free_steps) {
      ++steps;
      level = std::max(level, rate);
    } else if (rate > jump * level) {
      level = rate;
      waits = pause;
    } else if (rate > level) {
      level = std::min(rate, growth * level);
    }
    if (waits <= 0) return false;
    --waits;
    return true;
  }
};
static_assert(sizeof(rate_history) == 12);

//! The rate_history of each parameter group. It is in host memory, and is saved.
class rate_jumps {
 public:
  //! With no groups, no step waits.
  explicit rate_jumps(std::size_t groups) : groups_(groups) {}

  //! Notes a step's rates, one per group, and returns whether that step has to wait.
  [[nodiscard]] bool follow(std::span<group_arguments const> arguments) noexcept {
    bool waits = false;
    for (std::size_t g = 0; g < groups_.size(); ++g) waits |= groups_[g].follow(arguments[g].lr);
    return waits;
  }
  [[nodiscard]] std::span<rate_history const> values() const noexcept { return groups_; }
  //! Takes a checkpoint's section. Without one for as many groups, the histories begin anew.
  void restore(std::span<std::byte const> saved) noexcept {
    std::ranges::fill(groups_, rate_history{});
    if (!saved.empty() && saved.size() == values().size_bytes())
      std::memcpy(static_cast<void*>(groups_.data()), saved.data(), saved.size());
  }

 private:
  std::vector<rate_history> groups_;
};

}  // namespace scape::detail
