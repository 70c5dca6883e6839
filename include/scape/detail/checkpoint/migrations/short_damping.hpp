// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Turns the table entries of a shorter damping section into today's damped_matrix.
//!
//! Release 0.6.0 stored no field from `lr_scale` on, and no drift sums. Its matrices continue with
//! a boost of 1. Release 0.5.0 also lacked the fields from `transposed` on, and a sketch's row
//! count. Its delayed weight updates already include weight decay, so the default values of those
//! fields are correct.
//!
//! The entries of 0.7.0 need no change. It stored `updates` in 32 bits, which reads as no fade.

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <limits>

#include <scape/detail/primitives/damping_plan.hpp>

namespace scape::detail::migrations {

//! The form of the entries in a damping section's table, which the section's size reveals.
class damping_entries {
 public:
  //! The counts in `header` must be between 0 and `section_bytes`.
  damping_entries(damping_header const& header, std::size_t section_bytes) noexcept
      : count_(at(header.matrices)) {
    for (auto const shorter : {untransposed_bytes, unboosted_bytes}) {
      if (count_ > 0 && header.drift() == section_bytes + missing_with(shorter)) bytes_ = shorter;
    }
  }

  [[nodiscard]] bool have_boosts() const noexcept { return bytes_ == sizeof(damped_matrix); }
  //! The bytes by which the table is shorter than the header's offsets assume.
  [[nodiscard]] std::size_t missing_bytes() const noexcept { return missing_with(bytes_); }

  [[nodiscard]] damped_matrix read(std::byte const* table, std::size_t i) const noexcept {
    // Without a stored boost, a peak above 0 keeps the next step from counting as the first.
    damped_matrix m{.boost = {.peak_rate = std::numeric_limits<float>::min()}};
    std::memcpy(static_cast<void*>(&m), table + i * bytes_, bytes_);
    return m;
  }
  //! The stored length of a matrix's sketch.
  [[nodiscard]] std::int64_t sketch_floats(damped_matrix const& m) const noexcept {
    return bytes_ == untransposed_bytes ? m.shape().support_offset() : m.shape().sketch_floats();
  }

 private:
  static constexpr std::size_t untransposed_bytes = offsetof(damped_matrix, transposed),
                               unboosted_bytes = offsetof(damped_matrix, lr_scale);

  [[nodiscard]] std::size_t missing_with(std::size_t bytes) const noexcept {
    return count_ * (sizeof(damped_matrix) - bytes);
  }

  std::size_t count_, bytes_ = sizeof(damped_matrix);
};

}  // namespace scape::detail::migrations
