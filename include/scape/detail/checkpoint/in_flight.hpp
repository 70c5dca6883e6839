// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The result of a delayed step that has not been applied yet. A checkpoint stores it as an
//! additional sharded section.

#include <array>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <string_view>
#include <vector>

namespace scape::detail {

struct stored_flight {
  enum kind_type : std::uint8_t {
    none,
    changes,  //!< weight updates, to be added to the weights
    weights,  //!< new values of the weights, which the float32 wire format sends instead
    sums      //!< the gradient sums of a skipped step, to be added to the owner's residual
  };
  static constexpr std::array<std::string_view, 4> section_names = {
      "", "changes in flight", "weights in flight", "sums in flight"};

  [[nodiscard]] static kind_type kind_of(std::string_view section) noexcept {
    for (auto const each : {changes, weights, sums}) {
      if (section == section_names[each]) return each;
    }
    return none;
  }
  //! Encodes a float as the complement of its bits. The word 0, with which resharding fills gaps,
  //! then means "no value" and differs from the encoding of 0.0.
  [[nodiscard]] static std::uint32_t word_of(float x) noexcept {
    return ~std::bit_cast<std::uint32_t>(x);
  }
  [[nodiscard]] static float value_of(std::uint32_t word) noexcept {
    return std::bit_cast<float>(~word);
  }

  kind_type kind = none;
  std::vector<std::uint32_t> words = {};  //!< one per element of the rank's shard
};

}  // namespace scape::detail
