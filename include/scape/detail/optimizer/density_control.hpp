// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Chooses the density that a step's compute can hide, for C++, C and PyTorch.
//!
//! A step's load is its transfer time over its compute time. If the transfer were proportional to
//! the density, density * aim / load would give the load that is aimed for. Round trips and passes
//! take their time at any density, so that estimate never moves too far, and repeating it converges
//! without a model of the link.
//!
//! All ranks get the same bits from the same times: no product feeds a sum, and nothing calls libm.

#include <algorithm>
#include <array>
#include <bit>
#include <cstdint>

#include <scape/wire.hpp>

namespace scape::detail {

//! A step's times travel in the next step. So many steps after that, the host reads them without
//! waiting for the device, and chooses the density of the step that follows.
inline constexpr int link_lag = 2;

//! The densities that a run may choose: its two bounds, and between them the numbers with four
//! significant bits, which are 7 to 13 % apart.
struct density_range {
  double least = 0, most = 0;

  //! Returns the density of the first steps, whose link is unknown.
  [[nodiscard]] double first() const noexcept { return below(0.125); }
  //! Returns the highest one that is at most `density`, or else the least.
  [[nodiscard]] double below(double density) const noexcept {
    if (density >= most) return most;
    return std::max(least, std::bit_cast<double>(std::bit_cast<std::uint64_t>(density) & leading));
  }
  //! Recovers a density from the fraction that its mask has selected.
  [[nodiscard]] double nearest(double fraction) const noexcept {
    auto const next = (std::bit_cast<std::uint64_t>(fraction) | ~leading) + 1;
    auto const low = below(fraction), high = below(std::bit_cast<double>(next));
    return fraction - low <= high - fraction ? low : high;
  }

 private:
  static constexpr std::uint64_t leading = ~std::uint64_t{0} << 49;
};

//! One step's density, and its milliseconds, on which all ranks agree: see link_times.
struct link_sample {
  double density = 0, transfer = 0, compute = 0;
};

//! A value without a clock or a communicator: its density depends only on the samples it was given.
class density_controller {
 public:
  //! Without the delay, nothing hides a transfer, which then gets a quarter of the compute's time.
  density_controller(density_range range, bool has_delay) noexcept
      : range_(range), share_(has_delay ? 1 : 0.25), density_(range.first()) {}

  [[nodiscard]] double density() const noexcept { return density_; }

  //! Takes the next step's sample, which may be from an earlier density. Ignores unknown times, and
  //! the arbitrary bits that a failed step may have left.
  void add(link_sample const& sample) noexcept {
    if (!is_known(sample.transfer) || !is_known(sample.compute)) return;
    auto const load = sample.transfer / (share_ * sample.compute);
    // Too high a density costs time in every step until the next correction, so a steep fall goes
    // further than proportion asks for.
    auto const fitting = sample.density * (load > overload ? cautious_aim : aim) / load;
    std::shift_right(last_.begin(), last_.end(), 1);
    last_[0] = {load, fitting};

    // Every recent step has to ask for a change, and the one that asks for the least decides.
    auto const loads = std::ranges::minmax(last_, {}, &verdict::load);
    auto const fits = std::ranges::minmax(last_, {}, &verdict::fitting);
    if (loads.min.load > high) density_ = std::min(density_, range_.below(fits.max.fitting));
    if (loads.max.load < low) density_ = std::max(density_, range_.below(fits.min.fitting));
  }

 private:
  //! Between these two loads the density stays. The gap exceeds that between two densities.
  static constexpr double low = 0.75, high = 0.97;
  static constexpr double aim = 0.92, overload = 1.15, cautious_aim = 0.7;

  struct verdict {
    double load = aim, fitting = 0;
  };
  static bool is_known(double milliseconds) noexcept {
    return is_finite(milliseconds) && milliseconds > 1e-9 && milliseconds < 1e12;
  }

  density_range range_;
  double share_, density_;
  //! A stall spoils the times of up to two steps.
  std::array<verdict, 3> last_ = {};
};

}  // namespace scape::detail
