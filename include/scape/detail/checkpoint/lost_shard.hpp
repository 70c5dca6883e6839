// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! How the shard of a lost rank restarts. Its first moment, ages, masks and the weights'
//! quantization error are zeros. Its second moment is -0, which a rule can tell from the +0 of a
//! run's start: under an old step count, bias correction no longer makes up for a zero.

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>
#include <string>

#include <scape/detail/base/concat.hpp>
#include <scape/detail/geometry/reshard_plan.hpp>

namespace scape::detail {

//! A failure leaves the ranks at most so far apart: one step, and one more that is delayed.
inline constexpr std::int64_t most_steps_apart = 2;

//! `lost` is a run into the floats of `v`.
inline void restart_second_moment(std::span<std::byte> v, reshard_run const& lost) noexcept {
  constexpr std::uint32_t negative_zero = 0x8000'0000U;
  for (auto i = lost.to; i < lost.to + lost.length; ++i)
    std::memcpy(&v[static_cast<std::size_t>(i) * sizeof(float)], &negative_zero, sizeof(float));
}

//! The warning that loading a failed step's state gives.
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
