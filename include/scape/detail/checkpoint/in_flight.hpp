// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What a delayed step has yet to deliver, as a checkpoint holds it: one more sharded section.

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
    changes,  //!< to add to the weights
    weights,  //!< to replace them, as the float32 wire sends them
    sums      //!< of a skipped step, to add to the owner's residual
  };
  static constexpr std::array<std::string_view, 4> section_names = {
      "", "changes in flight", "weights in flight", "sums in flight"};

  [[nodiscard]] static kind_type kind_of(std::string_view section) noexcept {
    for (auto const each : {changes, weights, sums}) {
      if (section == section_names[each]) return each;
    }
    return none;
  }
  //! The complement of a float's bits, so that 0, which resharding fills in, stands for no value.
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
