// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The arithmetic of damping a matrix's rows: x - (x U) diag(shrink) U^T. host/damping.hpp and
//! cuda/damping.cuh have the passes, which sum in the same order:
//!
//! - A projection x U adds the sums of the row's segments in ascending order. Each of these is a
//! sum
//!   over projection_lanes lanes, as norm.hpp defines it; but see damped_change.hpp.
//! - The directions are subtracted from x in ascending order.
//! - A sketch gets one sum for every sketch_rows rows; rows and sums are added in ascending order.
//! - Weight decay multiplies the damped element.
//!
//! A row runs over its layer's inputs. A transposed matrix is column-major, and has the same sums.

#include <cstddef>
#include <cstdint>
#include <type_traits>

#include <scape/detail/update/accumulate.hpp>
#include <scape/layout.hpp>
#include <scape/limits.hpp>

namespace scape::detail {

inline constexpr int projection_lanes = 16, sketch_rows = 32, segment_columns = 1024;
inline constexpr int direction_group = 8;  //!< directions whose sums are in registers together

//! The floats of a basis: a row for each direction, padded with zeros, then their shrinks, the
//! smaller shrinks of row_pass::is_update, and the directions again, by_column().
struct basis_shape {
  static constexpr int column_unit = 32;
  int columns, directions;

  //! Not a power of two, or all directions would share their sets in a cache.
  [[nodiscard]] SCAPE_HOST_DEVICE std::int64_t stride() const noexcept {
    return ((columns + column_unit - 1) & -column_unit) + column_unit / 2;
  }
  //! The passes take two directions at a time.
  [[nodiscard]] SCAPE_HOST_DEVICE std::int64_t shrinks() const noexcept {
    return ((directions + 1) & -2) * stride();
  }
  //! Where the group that begins with direction `first` has direction_group floats for each column.
  [[nodiscard]] SCAPE_HOST_DEVICE std::int64_t by_column(std::int64_t first) const noexcept {
    return shrinks() + std::int64_t{2} * max_damping + first * columns;
  }
  [[nodiscard]] std::int64_t floats() const noexcept {
    return by_column((directions + direction_group - 1) & -direction_group);
  }
  [[nodiscard]] int segments() const noexcept { return (columns - 1) / segment_columns + 1; }
  //! A sketch has a row of G^T G U for each direction, then the diagonal of G^T G, and at this
  //! offset the most rows with a gradient in one G.
  [[nodiscard]] SCAPE_HOST_DEVICE std::int64_t used_rows_offset() const noexcept {
    return (std::int64_t{directions} + 1) * columns;
  }
  [[nodiscard]] SCAPE_HOST_DEVICE std::int64_t sketch_floats() const noexcept {
    return used_rows_offset() + 1;
  }
};

enum class row_mode : std::uint8_t {
  project,  //!< writes the projections
  //! Adds the damped rows, times their verdict, to the residual in `out`. If the job has
  //! projections, writes those of the rows that begin in its window.
  add,
  //! Damps in place what the rows have gained since their projections, or without these all of
  //! them, and decays them. Adds the rounding errors of 16-bit rows to the floats in `out`.
  in_place
};

//! Consecutive rows of a matrix. Pointers are to the context's memory.
template <class T>
struct row_job {
  T const* values;
  std::int64_t rows;
  basis_shape shape;
  float const* basis;
  float* projections;        //!< rows x directions
  std::byte* out = nullptr;  //!< see row_mode; for add_to_sketches(), the sketch
  index_range window = {};   //!< the elements of `values` that `out` has
  std::uint32_t first = 0;   //!< this and `draw`: see rounding_noise
  int draw = 0;
  int verdict = 0;                      //!< its index
  bool transposed = false;              //!< the job is a whole column-major matrix
  float const* decay_factor = nullptr;  //!< multiplies the rows in row_mode::in_place

  [[nodiscard]] SCAPE_HOST_DEVICE std::int64_t element(std::int64_t row,
                                                       std::int64_t column) const noexcept {
    return transposed ? column * rows + row : row * shape.columns + column;
  }
  [[nodiscard]] SCAPE_HOST_DEVICE float decay() const noexcept {
    return decay_factor == nullptr ? 1 : *decay_factor;
  }
  //! Whether a projected row has a gradient. Its first element or first projection shows that.
  [[nodiscard]] SCAPE_HOST_DEVICE bool is_used(std::int64_t row) const noexcept {
    return projections[row * shape.directions] != 0 ||
           static_cast<float>(values[element(row, 0)]) != 0;
  }
  //! Notes the number of such rows in the sketch.
  SCAPE_HOST_DEVICE void note_used_rows(std::int64_t count) const noexcept {
    auto& most = reinterpret_cast<float*>(out)[shape.used_rows_offset()];
    if (most < static_cast<float>(count)) most = static_cast<float>(count);
  }
};

//! What the jobs of one pass share.
struct row_pass {
  row_mode mode = row_mode::project;
  accumulation how = {};
  float scale = 1;             //!< in place of verdicts
  bool const* skip = nullptr;  //!< likewise
  std::int64_t step = 0;       //!< seeds row_mode::in_place, alike on all ranks
  //! The rows have gained an optimizer's update, which is damped less than a gradient.
  bool is_update = false;
  //! For row_mode::in_place: the projections of row-major jobs are those of the gain itself.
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

  //! Takes a row's projection on direction k, and returns that direction's factor in the result.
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
    // A larger one could overflow a finite element, or spread a NaN over the row.
    if (magnitude_bits(projection) >= bit_cast<std::uint32_t>(0x1p100F)) return 0;
    return -projection * job.basis[job.shape.shrinks() + (is_update ? max_damping : 0) + k];
  }
};

//! The noise for rounding weights: c (multiplier c + 1) for the counter c. That is a permutation,
//! so a hashed seed makes it uniform, and neighbours take only additions, unlike in scrambled().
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

//! Rounds a damped element stochastically, since the correction is mostly below one ulp of a 16-bit
//! weight. Where it would leave the type's range, the element stays `old`.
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

//! What rounding has taken from `now`, for its owner to send later. It is 0 for a huge element,
//! such as a score of -10000, since damping would spread so large a change over the row.
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE float rounding_error(float now, float stored) noexcept {
  return select(magnitude_bits(now) < bit_cast<std::uint32_t>(16.0F), now - stored, 0.0F);
}

}  // namespace scape::detail
