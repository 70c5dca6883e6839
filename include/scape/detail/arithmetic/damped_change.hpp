// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The arguments of apply_damped(), which applies and damps a weight update in one pass. For each
//! tile of rows it adds the sparse update, projects the difference onto the damping basis,
//! subtracts the shrunk components, and applies weight decay.
//!
//! The pass projects new minus old weights instead of the received values, because rounding to
//! 16-bit weights can lose those values. Within a row segment the terms are added in column order,
//! so the result is bitwise identical for any shards and buckets.

#include <cstddef>
#include <cstdint>

#include <scape/detail/arithmetic/damping.hpp>
#include <scape/detail/arithmetic/message_set.hpp>

namespace scape::detail {

//! Points to the weight update messages of consecutive shards. It is small enough to be passed as a
//! kernel parameter together with the jobs.
struct change_source {
  static constexpr int capacity = 256;
  wire format;
  int count = 0;
  std::int64_t begin[capacity + 1] = {};  //!< each shard's first element, and the last one's end
  std::byte const* message[capacity] = {};
  std::int64_t scales[capacity] = {};  //!< The byte offset of the block scales in each message.

  void add(shard_message const& m) noexcept {
    message[count] = m.data;
    scales[count] = m.shape.code_bytes();
    begin[count + 1] = begin[count] + m.shape.elements;
    ++count;
  }
  //! Returns the shard that contains `element`. The search starts at shard `low`.
  [[nodiscard]] SCAPE_HOST_DEVICE int shard_of(std::int64_t element, int low = 0) const noexcept {
    for (int high = count; high - low > 1;) {
      auto const middle = (low + high) / 2;
      (begin[middle] <= element ? low : high) = middle;
    }
    return low;
  }
};

//! Rows of a row-major matrix to which the weight update in a change_source is applied. All other
//! elements are treated as rows with no damping directions.
template <class T>
struct change_job : row_job<T> {
  //! The offset of `values` from the change_source's first element, which may be negative.
  std::int64_t origin = 0;
  index_range changed = {};  //!< The range of `values` that the change_source covers.
  //! Whether to damp and decay whole rows. If false, only the elements in the mask are written.
  bool corrects = false;
  // A row that spans several change_sources passes its partial projections from one job to the
  // next. There is one for each row segment and direction.
  float const* carry_in = nullptr;  //!< The first row's partial projections so far, or null.
  //! Receives the partial projections if the job is a single unfinished row. Otherwise it is null.
  float* carry_out = nullptr;
};

//! A callback for for_each_index() that projects one row of job.values - before onto the damping
//! basis. The result is bitwise identical to that of apply_damped().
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
        // An infinite weight that is unchanged must give 0, and not Inf - Inf = NaN.
        auto const gain = now == old ? 0 : now - old;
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
