// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Fits the stages of a long transfer to the link, so that no wait comes near a timeout.

#include <algorithm>
#include <chrono>
#include <cstdint>

namespace scape::detail {

//! The first stage is short enough for any link. Later ones grow until they take about a second.
class copy_pace {
 public:
  using duration = std::chrono::microseconds;
  static constexpr std::int64_t fewest_bytes = 64 << 10;

  //! Returns how many bytes a rank may send to each peer in the next stage.
  [[nodiscard]] std::int64_t bytes() const noexcept { return bytes_; }

  //! Takes the slowest rank's time for the last stage. Equal times give all ranks equal sizes.
  void record(duration took) noexcept {
    took = std::max(took, duration(1));
    quickest_ = std::min(quickest_, took);
    // On a long link, even the shortest stage may take a second.
    auto const aim = std::max<duration>(std::chrono::seconds(1), 2 * quickest_);
    auto const quarters = std::clamp<std::int64_t>(4 * aim / took, 1, 16);
    bytes_ = std::clamp(bytes_ / 4 * quarters, fewest_bytes, std::int64_t{1} << 40);
  }

 private:
  std::int64_t bytes_ = fewest_bytes;
  duration quickest_ = duration::max();
};

}  // namespace scape::detail
