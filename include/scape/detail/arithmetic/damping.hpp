// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The arithmetic of damping. Each row x of a matrix becomes x - (x U) diag(shrink) U^T, where the
//! columns of the basis U are the directions to shrink. The passes in host/damping.hpp and
//! cuda/damping.cuh both use the following order of operations:
//!
//! - A projection x U splits the row into segments of segment_columns columns, and adds their sums
//!   in ascending order. Each segment is summed over projection_lanes lanes, as norm.hpp defines.
//!   Weight updates are an exception: see damped_change.hpp.
//! - The directions are subtracted from x in ascending order.
//! - A sketch (the gradient statistics from which U is estimated) receives one partial sum for
//!   every sketch_rows rows. Rows and partial sums are added in ascending order.
//! - Weight decay multiplies the damped element.
//!
//! A row has one element per input of its layer. A transposed matrix is stored column-major, and is
//! summed in the same order.

#include <cstddef>
#include <cstdint>
#include <type_traits>

#include <scape/detail/arithmetic/accumulate.hpp>
#include <scape/layout.hpp>
#include <scape/limits.hpp>

namespace scape::detail {

inline constexpr int projection_lanes = 16, sketch_rows = 32, segment_columns = 1024;
//! The number of directions whose sums a pass keeps in registers at the same time.
inline constexpr int direction_group = 8;

//! The memory layout of a damping basis, in floats. It holds one zero-padded row per direction,
//! then the shrink factors for gradients, those for weight updates, the bounds of
//! the latter, and finally a transposed copy of the directions: see by_column().
struct basis_shape {
  static constexpr int column_unit = 32;
  int columns, directions;

  //! Returns the distance in floats between two directions. It is never a power of two, because all
  //! directions would then map to the same cache sets.
  [[nodiscard]] SCAPE_HOST_DEVICE std::int64_t stride() const noexcept {
    return ((columns + column_unit - 1) & -column_unit) + column_unit / 2;
  }
  //! Returns the offset of the shrink factors. The number of directions before them is rounded up
  //! to an even one, because the passes process two directions at a time.
  [[nodiscard]] SCAPE_HOST_DEVICE std::int64_t shrinks() const noexcept {
    return ((directions + 1) & -2) * stride();
  }
  [[nodiscard]] SCAPE_HOST_DEVICE std::int64_t bounds() const noexcept {
    return shrinks() + std::int64_t{2} * max_damping;
  }
  //! Returns the offset of the transposed copy of the direction_group directions that start at
  //! `first`. The copy stores their values for one column next to each other.
  [[nodiscard]] SCAPE_HOST_DEVICE std::int64_t by_column(std::int64_t first) const noexcept {
    return bounds() + max_damping + first * columns;
  }
  [[nodiscard]] std::int64_t floats() const noexcept {
    return by_column((directions + direction_group - 1) & -direction_group);
  }
  [[nodiscard]] int segments() const noexcept { return (columns - 1) / segment_columns + 1; }
  //! Returns the offset of a sketch's last float, which is a gradient_support. Before it, a sketch
  //! holds G^T G u for the observed gradients G and each direction u, and the diagonal of G^T G.
  [[nodiscard]] SCAPE_HOST_DEVICE std::int64_t support_offset() const noexcept {
    return (std::int64_t{directions} + 1) * columns;
  }
  [[nodiscard]] SCAPE_HOST_DEVICE std::int64_t sketch_floats() const noexcept {
    return support_offset() + 1;
  }
};

enum class row_mode : std::uint8_t {
  project,  //!< Only writes the rows' projections onto the basis.
  //! Scales the damped rows by their gradient_verdict's coefficient, and adds them to the residual
  //! in `out`. If the job has `projections`, also writes them for the rows that begin in `window`.
  add,
  //! Damps, in place, the amount by which the rows have changed since `projections` was written, or
  //! the whole rows if it is null. Then applies weight decay. For 16-bit rows, adds the rounding
  //! errors to the floats in `out`.
  in_place
};

//! The work of a damping pass on consecutive rows of a matrix. Pointers are to the context's
//! memory.
template <class T>
struct row_job {
  T const* values;
  std::int64_t rows;
  basis_shape shape;
  float const* basis;
  float* projections;  //!< The rows' projections onto the basis, as rows x directions.
  //! The output that row_mode describes. For add_to_sketches() it is the sketch.
  std::byte* out = nullptr;
  index_range window = {};  //!< The range of `values` that `out` covers.
  //! `first` and `draw` seed the stochastic rounding: see rounding_noise.
  std::uint32_t first = 0;
  int draw = 0;
  int verdict = 0;          //!< The index of this gradient's entry in accumulation::verdicts.
  bool transposed = false;  //!< the job is a whole column-major matrix
  float const* decay_factor = nullptr;  //!< multiplies the rows in row_mode::in_place
  //! Running sums of the weight updates' projections onto the basis, as rows x directions, or null.
  //! The pass adds this update's projections, and damping_boost.hpp adapts the boost to the sums.
  float* drift = nullptr;

  [[nodiscard]] SCAPE_HOST_DEVICE std::int64_t element(std::int64_t row,
                                                       std::int64_t column) const noexcept {
    return transposed ? column * rows + row : row * shape.columns + column;
  }
  [[nodiscard]] SCAPE_HOST_DEVICE float decay() const noexcept {
    return decay_factor == nullptr ? 1 : *decay_factor;
  }
};

//! The settings that all jobs of one damping pass share.
struct row_pass {
  row_mode mode = row_mode::project;
  accumulation how = {};
  float scale = 1;             //!< The factor for all rows, used if how.verdicts is null.
  bool const* skip = nullptr;  //!< If how.verdicts is null, this optional flag skips all jobs.
  //! Seeds the stochastic rounding of row_mode::in_place, so that all ranks round alike.
  std::int64_t step = 0;
  //! Whether the pass damps a weight update, which is shrunk less than a gradient.
  bool is_update = false;
  //! For row_mode::in_place: whether the `projections` of row-major jobs are those of the weight
  //! update itself, instead of those of the old weights.
  bool has_gains = false;

  template <class T>
  [[nodiscard]] SCAPE_HOST_DEVICE gradient_verdict verdict(row_job<T> const& job) const noexcept {
    if (how.verdicts != nullptr) return how.verdicts[job.verdict];
    return {scale, skip != nullptr && *skip};
  }
  template <class T>
  [[nodiscard]] SCAPE_HOST_DEVICE std::uint32_t seed(row_job<T> const& job) const noexcept {
    if (mode == row_mode::add)
      return rounding_noise{how.state, how.rank, job.draw, job.first}.seed();
    return scrambled(~static_cast<std::uint32_t>(step)) + job.first;
  }

  //! Given a row's projection onto direction k, returns the multiple of that direction to add to
  //! the row. Depending on the mode, it also reads or writes job.projections and job.drift.
  template <class T>
  [[nodiscard]] SCAPE_HOST_DEVICE float factor(row_job<T> const& job, std::int64_t row, int k,
                                               float projection) const noexcept {
    if (job.projections != nullptr) {
      auto& kept = job.projections[row * job.shape.directions + k];
      if (mode == row_mode::in_place) {
        projection = has_gains && !job.transposed ? kept : projection - kept;
      } else if (mode == row_mode::project ||
                 (job.transposed ? 0 : job.element(row, 0)) >= job.window.begin) {
        kept = projection;
      }
    }
    // Ignore a huge or NaN projection, which could overflow an element or fill the row with NaNs.
    if (magnitude_bits(projection) >= bit_cast<std::uint32_t>(0x1p100F)) return 0;
    if (job.drift != nullptr) job.drift[row * job.shape.directions + k] += projection;
    return -projection * job.basis[job.shape.shrinks() + (is_update ? max_damping : 0) + k];
  }
};

//! Generates the noise for the stochastic rounding of weights: c * (multiplier * c + 1) for the
//! counter c. This permutes the 32-bit integers, so a hashed seed makes the noise uniform. Unlike
//! with scrambled(), the noise of consecutive counters can be computed by additions alone.
class weight_noise {
 public:
  static constexpr std::uint32_t multiplier = 0x9e3779baU;

  SCAPE_HOST_DEVICE explicit weight_noise(std::uint32_t counter) noexcept
      : first_(counter * (multiplier * counter + 1)), slope_(2 * multiplier * counter + 1) {}
  //! Returns the noise of counter + i.
  SCAPE_HOST_DEVICE std::uint32_t operator()(std::uint32_t i = 0) const noexcept {
    return first_ + i * (slope_ + multiplier * i);
  }

 private:
  std::uint32_t first_, slope_;
};

template <class T>
inline constexpr int dropped_bits = has_half_range<T> ? 13 : 16;

// Stochastic rounding to a 16-bit T adds noise to a float's bits, and truncates them.
template <class T>
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE std::uint32_t with_noise(float x,
                                                               std::uint32_t noise) noexcept {
  return bit_cast<std::uint32_t>(x) + (noise >> (32 - dropped_bits<T>));
}
template <class T>
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE T truncated(std::uint32_t bits) noexcept {
  if constexpr (std::is_same_v<T, bfloat16>) {
    T result;
    result.bits = static_cast<std::uint16_t>(bits >> dropped_bits<T>);
    return result;
  } else {
    return static_cast<T>(bit_cast<float>(bits >> dropped_bits<T> << dropped_bits<T>));
  }
}

//! Converts the damped value `now` to T. It rounds stochastically, since damping's correction is
//! usually below one ulp of a 16-bit weight. Returns `old` if `now` is outside a 16-bit T's range.
template <class T>
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE T
damped_element(float now, [[maybe_unused]] T old, [[maybe_unused]] std::uint32_t counter) noexcept {
  if constexpr (std::is_same_v<T, float>) {
    return now;
  } else {
    constexpr auto largest = has_half_range<T> ? bit_cast<std::uint32_t>(65504.0F) : 0x7f7f0000U;
    auto const noisy = with_noise<T>(now, weight_noise(counter)());
    auto const kept = bit_cast<std::uint32_t>(static_cast<float>(old));
    return truncated<T>(magnitude_bits(now) < largest ? noisy : kept);
  }
}

//! Returns the rounding error now - stored, which the shard's owner adds to a later weight update.
//! Returns 0 for an element of magnitude 16 or more, such as a masking score of -10000, because
//! damping would spread its large error over the whole row.
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE float rounding_error(float now, float stored) noexcept {
  return select(magnitude_bits(now) < bit_cast<std::uint32_t>(16.0F), now - stored, 0.0F);
}

}  // namespace scape::detail
