// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The pass that hashes a model's trained weights where they are, with one read and one
//! multiplication per weight. The hash is a sum, so it depends on no order of execution.

#include <cstdint>
#include <cstring>
#include <type_traits>

#include <scape/config.hpp>
#include <scape/detail/arithmetic/step_state.hpp>
#include <scape/detail/base/hash_word.hpp>
#include <scape/detail/base/tensor_view.hpp>

namespace scape::detail {

//! The drift check hashes the weights once in so many steps. That leaves a few steps for a delayed
//! step and a GPU's queue, if a difference is to be reported within 32.
inline constexpr std::int64_t weight_hash_interval = 24;

//! A trained tensor. Its tiles are numbered on from those of the tensors before it.
struct hashed_tensor {
  static constexpr int tile_length = 8192;
  static constexpr int lanes = 32;  //!< The indices per tile, which on CUDA are one warp.

  std::int64_t begin, end, first_tile;
};

//! Adds the hash of the weights to `*total`. Weights is a pointer or a tensor_view to const.
template <class Weights>
struct add_weight_hash {
  static constexpr int tile_length = hashed_tensor::tile_length, lanes = hashed_tensor::lanes;

  Weights weights;
  hashed_tensor const* tensors;
  std::int64_t tensor_count;
  unsigned long long* total;
  //! If not null, the pass runs only if the hash is due in this state's step. A CUDA graph needs
  //! that, because it replays the same kernels in every step.
  step_state const* if_due;

#if defined(__CUDACC__)
  __device__ void operator()(std::int64_t i) const noexcept {
    if (if_due != nullptr && if_due->calls() % weight_hash_interval != 0) return;
    auto const lane = static_cast<int>(i % lanes);
    auto sum = tile_sum<lanes>(i / lanes, lane);
    for (int distance = lanes / 2; distance > 0; distance /= 2)
      sum += __shfl_down_sync(~0U, sum, static_cast<unsigned>(distance));
    if (lane == 0) atomicAdd(total, static_cast<unsigned long long>(hash_word(sum, i / lanes)));
  }
#endif
  //! Hashes the tiles whose first index is in [first, last), on the host.
  void run_range(std::int64_t first, std::int64_t last) const noexcept {
    unsigned long long sum = 0;
    for (auto tile = (first + lanes - 1) / lanes; tile * lanes < last; ++tile)
      sum += hash_word(tile_sum<1>(tile, 0), tile);
    __atomic_fetch_add(total, sum, __ATOMIC_RELAXED);
  }

 private:
  using weight = pointee<Weights>;

  //! Sums the terms of every Stride-th weight of a tile, from its weight number `first` on.
  template <int Stride>
  [[nodiscard]] SCAPE_HOST_DEVICE unsigned long long tile_sum(std::int64_t tile,
                                                              int first) const noexcept {
    auto const& tensor = tensor_of(tile);
    auto const begin = tensor.begin + (tile - tensor.first_tile) * tile_length;
    auto const* const values = address_of(window_at(weights, begin, 1));
    // The constant length lets GCC vectorize the loop at -O2.
    if (tensor.end - begin >= tile_length) return sum_of<Stride>(values, first, tile_length);
    return sum_of<Stride>(values, first, static_cast<int>(tensor.end - begin));
  }
  template <int Stride>
  [[nodiscard]] SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE static unsigned long long sum_of(
      weight const* values, int first, int length) noexcept {
    using bits = std::conditional_t<sizeof(weight) == 2, std::uint16_t, std::uint32_t>;
    unsigned long long sum = 0;
    // Weight j is multiplied by (2 j + 1) times an odd number, which is never 0.
    constexpr std::uint32_t odd = 0x9e3779b1U;
    auto key = static_cast<std::uint32_t>(2 * first + 1) * odd;
    for (int j = first; j < length; j += Stride, key += 2U * Stride * odd) {
      bits value;
      memcpy(&value, values + j, sizeof(value));
      sum += static_cast<unsigned long long>(value) * key;
    }
    return sum;
  }
  [[nodiscard]] SCAPE_HOST_DEVICE hashed_tensor const& tensor_of(std::int64_t tile) const noexcept {
    std::int64_t first = 0;
    for (auto last = tensor_count - 1; first < last;) {
      auto const middle = (first + last + 1) / 2;
      if (tensors[middle].first_tile <= tile) {
        first = middle;
      } else {
        last = middle - 1;
      }
    }
    return tensors[first];
  }
};

}  // namespace scape::detail
