// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Divides a step's micro-batches among workers by their speeds, for C++, C and PyTorch.
//!
//! Each worker's time per micro-batch travels in a step's messages. All ranks derive a later step's
//! division from the same times, so they agree without a further message.

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <numeric>
#include <span>
#include <utility>
#include <vector>

#include <scape/config.hpp>
#include <scape/wire.hpp>

namespace scape::detail {

//! A step is divided by the times that were sent so many steps earlier. A delayed step's times
//! arrive during the next step. One more lets the host read them without waiting for the device.
inline constexpr int division_lag = 3;

//! Keeps one rank's typical time per micro-batch: the median of its last three steps, so that one
//! slow step changes nothing.
class typical_time {
 public:
  void add(double seconds) noexcept {
    std::shift_right(steps_.begin(), steps_.end(), 1);
    steps_[0] = seconds;
    count_ = std::min(count_ + 1, steps_.size());
    if (count_ < 2) return;
    auto const [low, high] = std::minmax(steps_[0], steps_[1]);
    estimate_ = count_ == 2 ? low : std::clamp(steps_[2], low, high);
  }
  //! Notes a step without work. Such a rank gets few new times, so one fast step must suffice.
  void skip() noexcept {
    if (estimate_ == 0) return;
    steps_[0] = estimate_;
    count_ = 1;
  }
  //! It is 0 until there are two steps, because the first may include compiling.
  [[nodiscard]] double seconds() const noexcept { return estimate_; }

 private:
  std::array<double, 3> steps_ = {};
  std::size_t count_ = 0;
  double estimate_ = 0;
};

//! All ranks must make the same calls. After the first step they allocate nothing.
class batch_divider {
 public:
  using counts = std::span<std::int64_t const>;

  //! Returns how many of `total` equal tasks each worker takes, so that the last one finishes as
  //! early as possible. One speed must be above 0. Worker i takes at least `least[i]`, if that is
  //! not empty. Ties go to the lower index. The result lasts until the next call.
  counts by_speeds(std::int64_t total, std::span<double const> speeds, counts least = {}) {
    counts_.assign(least.begin(), least.end());
    counts_.resize(speeds.size());
    ends_.clear();
    auto const offer = [&](std::size_t i) {
      ends_.emplace_back(static_cast<double>(counts_[i] + 1) / speeds[i], i);
      std::ranges::push_heap(ends_, std::greater());
    };
    for (std::size_t i = 0; i < speeds.size(); ++i) {
      if (speeds[i] > 0) offer(i);
    }
    total -= std::accumulate(counts_.begin(), counts_.end(), std::int64_t{0});
    for (; total > 0 && !ends_.empty(); --total) {
      std::ranges::pop_heap(ends_, std::greater());
      auto const first = ends_.back().second;
      ends_.pop_back();
      ++counts_[first];
      offer(first);
    }
    return counts_;
  }

  //! Divides the next step by each worker's seconds per micro-batch. One whose time is 0 counts as
  //! typical. A worker that is too slow for any micro-batch gets one now and then, which shows
  //! whether it has become faster.
  counts by_times(std::int64_t total, std::span<double const> measured) {
    auto const typical = median_of_known(measured);
    auto const seconds = [&](std::size_t i) {
      return is_known(measured[i]) ? measured[i] : typical;
    };
    auto const workers = measured.size();
    speeds_.resize(workers);
    for (std::size_t i = 0; i < workers; ++i) speeds_[i] = 1 / seconds(i);
    auto const best = by_speeds(total, speeds_);
    idle_.resize(workers);
    next_idle_.resize(workers);
    double step_seconds = 0;
    for (std::size_t i = 0; i < workers; ++i) {
      next_idle_[i] = best[i] > 0 ? 0 : idle_[i] + 1;
      step_seconds = std::max(step_seconds, static_cast<double>(best[i]) * seconds(i));
    }
    least_.assign(workers, 0);
    std::int64_t probes = 0;
    for (std::size_t i = 0; i < workers && probes < total; ++i)
      probes += least_[i] = is_probed(next_idle_[i], seconds(i) / step_seconds) ? 1 : 0;
    return probes > 0 ? by_speeds(total, speeds_, least_) : best;
  }
  //! Notes that the step which was divided last is taken.
  void count_step() { idle_ = next_idle_; }

 private:
  //! An idle worker gets its first micro-batch after so many steps, and then ever fewer, until they
  //! take this share of the time.
  static constexpr std::uint64_t first_probe = 4;
  static constexpr double probe_cost = 0.02;

  //! A time that a failed step has left may have any bits.
  static bool is_known(double seconds) noexcept {
    return is_finite(seconds) && seconds > 1e-12 && seconds < 1e12;
  }
  double median_of_known(std::span<double const> measured) {
    auto& known = speeds_;
    known.assign(measured.begin(), measured.end());
    std::erase_if(known, std::not_fn(is_known));
    if (known.empty()) return 1;
    std::ranges::sort(known);
    return (known[(known.size() - 1) / 2] + known[known.size() / 2]) / 2;
  }
  //! `steps_per_task` is the worker's time for one micro-batch, in steps of the others.
  static bool is_probed(std::uint64_t idle_steps, double steps_per_task) noexcept {
    if (idle_steps < first_probe) return false;
    auto const affordable = std::clamp(std::ceil((steps_per_task - 1) / probe_cost),
                                       double{first_probe}, double(std::bit_floor(idle_steps)));
    return idle_steps % static_cast<std::uint64_t>(affordable) == 0;
  }

  std::vector<std::int64_t> counts_, least_;
  std::vector<double> speeds_;
  std::vector<std::pair<double, std::size_t>> ends_;
  // For how many steps each worker has been too slow: until the last step, and until the next one.
  std::vector<std::uint64_t> idle_, next_idle_;
};

}  // namespace scape::detail
