// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Defines the order in which norms are summed, so that all backends give bitwise identical
//! results.
//!
//! A sum over L lanes adds term i to lane i mod L, in ascending order. Then it adds lane l + s to
//! lane l for s = L/2, L/4, ..., 1. Norms nest three such sums, in double precision:
//! 1. a window (a quantization block, or only its selected values) is summed over 32 lanes;
//! 2. a tile of tile_windows consecutive windows is summed with one lane per window;
//! 3. the tiles are summed over sum_lanes lanes.

#include <cstdint>
#include <span>

#include <scape/config.hpp>
#include <scape/detail/arithmetic/message_set.hpp>
#include <scape/detail/arithmetic/step_state.hpp>
#include <scape/layout.hpp>
#include <scape/update_rule.hpp>
#include <scape/wire.hpp>

namespace scape::detail {

//! The shard boundaries of a vector whose norm is computed. A single tensor counts as one shard.
struct norm_shape {
  std::span<std::int64_t const> boundaries;
  std::int64_t longest;

  norm_shape(std::span<std::int64_t const> ends, std::int64_t most) noexcept
      : boundaries(ends), longest(most) {}
  norm_shape(layout const& l) noexcept : norm_shape(l.boundaries(), l.max_shard_size()) {}
  [[nodiscard]] std::int64_t size() const noexcept { return boundaries.back(); }
  [[nodiscard]] int shards() const noexcept { return static_cast<int>(boundaries.size()) - 1; }
};

//! Visits the ranges that squared_norm() splits into windows (quantization blocks): each shard, or
//! the whole vector if nothing is frozen. For each range it calls f(offset, length, mask of trained
//! elements, number of earlier windows). Returns the total number of windows, in which every shard
//! counts as many as the longest shard.
template <class F>
std::int64_t for_each_range(norm_shape const& shape, mask_word const* trained, F const& f) {
  if (trained == nullptr) {
    f(std::int64_t{0}, shape.size(), trained, std::int64_t{0});
    return window_count(shape.size());
  }
  std::int64_t windows = 0;
  auto const* const begins = shape.boundaries.data();
  for (int p = 0; p < shape.shards(); ++p) {
    f(begins[p], begins[p + 1] - begins[p], trained + p * mask_words(shape.longest), windows);
    windows += window_count(shape.longest);
  }
  return windows;
}
//! Returns an upper bound on the number of windows. A norm needs one double of scratch per window.
[[nodiscard]] inline std::int64_t most_windows(norm_shape const& shape) noexcept {
  return window_count(shape.longest) * shape.shards();
}
inline constexpr int tile_windows = 32;
inline constexpr int sum_lanes = 256;

//! The most tensors that own_norms() and accumulate() take at a time.
inline constexpr int batch_tensors = 128;

//! Where own_norms() leaves a tensor's result, in the context's memory.
struct tensor_norm {
  double square = 0;
  unsigned finished_blocks = 0;  //!< of the running CUDA kernel; 0 between kernels
};

//! The arguments of sum_and_measure(). Pointers are to the context's memory.
struct measure_job {
  step_state const* state;
  wire format;
  received_messages received;
  std::uint16_t const* age;
  double* square;  //!< receives the shard's part of the mean gradient's squared norm; may be null
  //! The shard's group ranges, or null if none has updates, which the norm leaves out.
  layout::group_range const* ranges = nullptr;
};

//! Returns the mean gradient per step, given u, which is 1 - beta1 times the sum over tau steps.
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE float mean_gradient(float u, float tau,
                                                          rule_scalars const& c) noexcept {
  return u * c.inverse_one_minus_beta1 / tau;
}
//! Returns sum + tau * gradient^2. This adds to the squared norm the term of a coordinate whose
//! mean gradient over tau steps is `gradient`.
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE double add_square(double sum, float gradient,
                                                        float tau) noexcept {
  auto const g = static_cast<double>(gradient);
  return fmadd(g * g, static_cast<double>(tau), sum);
}

}  // namespace scape::detail
