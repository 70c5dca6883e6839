// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The arguments of apply_damped(), the one pass that applies a damped change. For a tile of rows
//! it adds the sparse values, projects what they have changed, and corrects and decays the rows.
//!
//! It projects new - old, since 16-bit weights round sent values away. Within a segment these terms
//! are added in ascending order, so the bits depend neither on shards nor on buckets.

#include <cstddef>
#include <cstdint>

#include <scape/detail/message/message_set.hpp>
#include <scape/detail/update/damping.hpp>

namespace scape::detail {

//! The messages of consecutive shards, small enough to be a kernel's parameter beside its jobs.
struct change_source {
  static constexpr int capacity = 256;
  wire format;
  int count = 0;
  std::int64_t begin[capacity + 1] = {};  //!< each shard's first element, and the last one's end
  std::byte const* message[capacity] = {};
  std::int64_t scales[capacity] = {};  //!< their offset in the message

  void add(shard_message const& m) noexcept {
    message[count] = m.data;
    scales[count] = m.shape.code_bytes();
    begin[count + 1] = begin[count] + m.shape.elements;
    ++count;
  }
  //! Returns the shard that has `element`, which must not lie before shard `low`.
  [[nodiscard]] SCAPE_HOST_DEVICE int shard_of(std::int64_t element, int low = 0) const noexcept {
    for (int high = count; high - low > 1;) {
      auto const middle = (low + high) / 2;
      (begin[middle] <= element ? low : high) = middle;
    }
    return low;
  }
};

//! Row-major rows that get their values from a change_source. Elements outside such matrices form
//! rows without directions.
template <class T>
struct change_job : row_job<T> {
  std::int64_t origin = 0;   //!< where `values` lies in the source; negative if it begins earlier
  index_range changed = {};  //!< the elements of `values` that the source has
  bool corrects = false;     //!< if false, only the selected elements are touched
  // A row that lies in several sources passes its sums on, by segment and direction.
  float const* carry_in = nullptr;  //!< for the first row, or null
  float* carry_out = nullptr;       //!< for a job of one unfinished row, or null
};

//! For for_each_index(): writes a row's projections of values - before, with apply_damped()'s bits.
template <class T>
struct project_difference {
  row_job<T> job;
  T const* before;

  SCAPE_HOST_DEVICE void operator()(std::int64_t row) const noexcept {
    auto const [columns, directions] = job.shape;
    for (int first = 0; first < directions; first += direction_group) {
      float totals[direction_group] = {}, sums[direction_group] = {};
      auto const* u = job.basis + job.shape.by_column(first);
      for (int j = 0; j < columns; ++j, u += direction_group) {
        auto const now = static_cast<float>(job.values[row * columns + j]);
        auto const old = static_cast<float>(before[row * columns + j]);
        auto const gain = now == old ? 0 : now - old;  // an unchanged Inf gains nothing
        for (int k = 0; k < direction_group; ++k) sums[k] = fmadd(gain, u[k], sums[k]);
        if (j + 1 < columns && (j + 1) % segment_columns != 0) continue;
        for (int k = 0; k < direction_group; ++k) totals[k] += sums[k];
        for (auto& sum : sums) sum = 0;
      }
      for (int k = 0; k < direction_group; ++k) {
        if (first + k < directions) job.projections[row * directions + first + k] = totals[k];
      }
    }
  }
};

}  // namespace scape::detail
