// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Bounds the memory that an optimizer with buckets allocates for a short sparsity warm-up.
//!
//! A dense step's messages take a byte per parameter, which a large model cannot spare. Its densest
//! steps are therefore sent one bucket at a time, like a flush. That changes no result, but it
//! sends the gradients twice if they are clipped, and nothing overlaps with the backward pass.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/detail/optimizer/bucket_sizes.hpp>

namespace scape::detail {

//! Returns the bytes that a warm-up may allocate: one for every four parameters, but enough for a
//! small model to send all buckets at once, since its steps are bound by latency.
[[nodiscard]] inline std::size_t warm_up_allowance(std::int64_t parameters) noexcept {
  return std::max(at(parameters / 4), std::size_t{256} << 20);
}

//! The sizes are equal on all ranks. Without step_config::short_warm_up() they are 0.
template <communicator C>
class warm_up_sizes {
 public:
  [[nodiscard]] static std::size_t allowance(optimizer_shape const& shape) noexcept {
    return warm_up_allowance(shape.layout.size());
  }

  SCAPE_COLD warm_up_sizes(optimizer_shape const& shape, step_config const& config,
                           bucket_sizes<C> const& usual, std::size_t most_bytes)
      : first_whole(config.short_warm_up()) {
    if (first_whole == 0) return;
    pool_ = std::max(usual.selection, lagged_mask_allgather<C>::scratch_bytes(shape.sharded()));
    auto const in_pieces = std::max(pool_, usual.piece > usual.total ? usual.piece : 0);
    for (; first_whole > 0; --first_whole) {
      std::vector<std::int64_t> most;
      for (auto const& l : shape.bucket_layouts()) {
        most.push_back(
            largest_count(l.plan(config.options.density, config.options.ramp(first_whole - 1))));
      }
      auto const whole = messages(shape, config, most).bytes();
      if (whole > std::max(most_bytes, in_pieces)) break;
      bytes = std::max(bytes, whole);
    }
    if (first_whole > 0) bytes = std::max(bytes, in_pieces);
  }

  //! Returns the buffers of a warm-up step that sends all buckets at once. For `most` see
  //! message_sizes. `shared` is also the pool, which must be able to decode a dense mask.
  [[nodiscard]] SCAPE_COLD message_sizes<C> messages(optimizer_shape const& shape,
                                                     step_config const& config,
                                                     std::span<std::int64_t const> most) const {
    message_sizes<C> result(shape.bucket_layouts(), config, most, /*sends_each=*/true);
    result.blocks = 0;  // No step of the warm-up is delayed.
    result.shared = std::max(result.shared, pool_);
    return result;
  }

  std::int64_t first_whole;  //!< The steps before this one are sent one bucket at a time.
  std::size_t bytes = 0;     //!< The size of the allocation that serves every step.

 private:
  std::size_t pool_ = 0;
};

}  // namespace scape::detail
