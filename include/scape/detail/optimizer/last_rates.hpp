// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Says how to scale the weights' quantization error when a learning rate falls sharply.
//!
//! That error is about as large as a step at the rate that produced it, and later updates deliver
//! it. After a sharp fall it would outweigh them. If the trainer has also restored other weights,
//! it is only noise.

#include <cstddef>
#include <cstring>
#include <span>
#include <vector>

namespace scape::detail {

//! A fall is sharp beyond this ratio. Smooth schedules and tenfold steps stay below it.
inline constexpr double sharp_fall = 16;

//! Returns the factor of the quantization error when the rate `now` follows the last nonzero one.
[[nodiscard]] inline float factor_after_fall(float last, float now) noexcept {
  bool const is_sharp =
      now > 0 && static_cast<double>(now) * sharp_fall < static_cast<double>(last);
  return is_sharp ? now / last : 1;
}

//! Each parameter group's last nonzero learning rate, or 0. It is in host memory, and is saved.
class last_rates {
 public:
  //! With no groups, it keeps nothing.
  explicit last_rates(std::size_t groups = 0) : rates_(groups) {}

  //! Notes a group's next rate, and returns factor_after_fall().
  [[nodiscard]] float follow(std::size_t group, float rate) noexcept {
    auto const factor = factor_after_fall(rates_[group], rate);
    if (rate > 0) rates_[group] = rate;
    return factor;
  }
  [[nodiscard]] std::span<float const> values() const noexcept { return rates_; }
  //! Takes a checkpoint's section. The rates of another number of groups say nothing.
  void restore(std::span<std::byte const> saved) noexcept {
    for (auto& rate : rates_) rate = 0;
    if (!saved.empty() && saved.size() == values().size_bytes())
      std::memcpy(rates_.data(), saved.data(), saved.size());
  }

 private:
  std::vector<float> rates_;
};

}  // namespace scape::detail
