// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Clips the outliers of a quantization block, for host and CUDA.
//!
//! One huge value determines its block's scale, so all other values of the block are quantized to
//! 0. Its large quantization error stays in the error-feedback residual and has the same effect for
//! about a dozen more steps. The optimizer therefore clips such values to the largest of the other
//! values. The standalone primitives do not clip, because they guarantee that error feedback loses
//! nothing.

#include <cstdint>

#include <scape/config.hpp>
#include <scape/wire.hpp>

namespace scape::detail {

//! The smallest magnitude that can be an outlier: 2^20, as the bits of a float. A block whose
//! values are all smaller is never clipped.
inline constexpr std::uint32_t least_outlier = (127U + 20U) << 23;

//! Counts a quantization block's magnitudes on each side of a threshold, and finds the largest one
//! below it.
struct outlier_census {
  std::uint32_t largest_below = 0;
  //! The number of values at or above the threshold, minus the nonzero ones below it.
  int excess = 0;

  SCAPE_HOST_DEVICE void add(float value, std::uint32_t threshold) noexcept {
    auto const magnitude = magnitude_bits(value);
    excess += magnitude >= threshold ? 1 : magnitude != 0 ? -1 : 0;
    if (magnitude < threshold && magnitude > largest_below) largest_below = magnitude;
  }
};

//! Returns the magnitude, as the bits of a float, at which to clip a block, or `largest` if the
//! block has no outliers. The largest value is an outlier if at least half of the nonzero values
//! are over 2^16 times smaller (2^32 times for float8). census(threshold) must return the block's
//! outlier_census.
template <class Code, class Census>
[[nodiscard]] SCAPE_HOST_DEVICE std::uint32_t outlier_limit(std::uint32_t largest,
                                                            Census const& census) {
  constexpr std::uint32_t gap = (Code::bits <= 4 ? 16U : 32U) << 23;
  while (largest >= least_outlier && largest < infinity_bits) {
    auto const found = census(largest - gap);
    if (found.excess > 0) break;
    largest = found.largest_below;
  }
  return largest;
}

[[nodiscard]] SCAPE_HOST_DEVICE inline float clipped(float value, std::uint32_t limit) noexcept {
  auto const sign = bit_cast<std::uint32_t>(value) & 0x80000000U;
  return magnitude_bits(value) > limit ? bit_cast<float>(sign | limit) : value;
}

}  // namespace scape::detail
