// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! How often the matrices of a pipeline refresh their bases: the stage-aware budget of basis
//! rotation (arXiv 2602.03515), for rotated_adam_options::refresh_interval.

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/error.hpp>

namespace scape {

//! How a fixed total number of basis refreshes is divided among a model's matrices.
enum class refresh_budget : std::uint8_t {
  uniform,
  stage_aware,  //!< each matrix is refreshed in proportion to the delay of its gradient
  inverse       //!< a control for experiments: the stalest gradient gets the fewest refreshes
};

//! Returns the number of steps between basis refreshes for each matrix, given that the gradient of
//! matrix i arrives delays[i] steps late. The total number of refreshes is the same as if every
//! matrix used `interval`, except for rounding and a cap of one refresh per step. A matrix that
//! gets no refreshes has the interval 0, and keeps its first basis. Throws argument_error if
//! `interval` is below 1 or a delay is negative.
[[nodiscard]] inline std::vector<std::int64_t> refresh_intervals(
    std::span<std::int64_t const> delays, std::int64_t interval, refresh_budget budget) {
  constexpr auto op = "refresh_intervals";
  detail::expect(interval >= 1, op, "the interval is below 1");
  detail::expect(std::ranges::all_of(delays, [](std::int64_t d) { return d >= 0; }), op,
                 "a delay is negative");
  std::vector<std::int64_t> intervals(delays.size(), interval);
  if (delays.empty()) return intervals;
  auto const ends = std::ranges::minmax(delays);
  auto const share = [&](std::int64_t delay) {
    auto const own = static_cast<double>(delay);
    if (budget != refresh_budget::inverse) return own;
    return static_cast<double>(ends.min) + (static_cast<double>(ends.max) - own);
  };
  double sum = 0;
  for (auto const delay : delays) sum += share(delay);
  if (budget == refresh_budget::uniform || sum == 0) return intervals;
  constexpr double most = 1e18;  // this cap fits in int64_t, and no run lasts that many steps
  auto const mean = sum / static_cast<double>(delays.size());
  for (std::size_t i = 0; i < delays.size(); ++i) {
    auto const own = share(delays[i]);
    intervals[i] =
        own == 0 ? 0
                 : std::max<std::int64_t>(
                       1, std::llround(std::min(most, static_cast<double>(interval) * mean / own)));
  }
  return intervals;
}

}  // namespace scape
