// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Reinitializes the shard of a lost rank. Its first moment, staleness counters, masks and the
//! weights' quantization error become zero. Its second moment becomes -0, so that an update rule
//! can distinguish it from the +0 at the start of training. The rule needs to know, because at a
//! high step count bias correction no longer compensates for a moment that starts at zero.

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>
#include <string>

#include <scape/detail/base/concat.hpp>
#include <scape/detail/geometry/reshard_plan.hpp>

namespace scape::detail {

//! The most by which the ranks' step counts can differ after a failure: one step, plus one if
//! updates are delayed.
inline constexpr std::int64_t most_steps_apart = 2;

//! Sets the FP32 second moment `v` to -0 in the target range of `lost`, to mark it as restarted.
inline void restart_second_moment(std::span<std::byte> v, reshard_run const& lost) noexcept {
  constexpr std::uint32_t negative_zero = 0x8000'0000U;
  for (auto i = lost.to; i < lost.to + lost.length; ++i)
    std::memcpy(&v[static_cast<std::size_t>(i) * sizeof(float)], &negative_zero, sizeof(float));
}

//! Returns the warning for a user who loads a state that was saved after a failure.
[[nodiscard]] inline std::string describe_interruption(std::int64_t step,
                                                       std::span<int const> lost) {
  auto text = concat({"this state was saved after a failure, and continues at step ", step});
  if (lost.empty()) return text + "; no rank's state is lost";
  text += lost.size() == 1 ? "; the moments and the residual of rank"
                           : "; the moments and the residuals of ranks";
  for (auto const& rank : lost) text += concat({&rank == lost.data() ? " " : ", ", rank});
  return text + " are lost, and restart";
}

}  // namespace scape::detail
