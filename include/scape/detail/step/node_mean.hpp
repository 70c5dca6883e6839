// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The kernels that average gradients, copy tensors and combine norms within a node. They sum in
//! rank order, so that all backends give bitwise identical results.

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <type_traits>

#include <scape/config.hpp>
#include <scape/detail/arithmetic/step_state.hpp>
#include <scape/detail/base/backend.hpp>
#include <scape/detail/base/tensor_view.hpp>

namespace scape::detail {

//! Averages a vector over the ranks of a node, summing in float. Each call handles `Width`
//! consecutive elements, and all pointers must be aligned to `Width` elements.
template <class T, int Width, class Mean = float>
struct mean_of_ranks {
  T const* own;
  T const* inbox;  //!< the other ranks' elements, `stride` apart
  std::int64_t stride;
  int rank, ranks;
  float inverse_ranks;
  Mean* mean;

  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE void operator()(std::int64_t i) const noexcept {
    element_pack<float, Width> sum = {};
    for (int r = 0; r < ranks; ++r) {
      auto const* const from = r == rank ? own : inbox + (r < rank ? r : r - 1) * stride;
      auto const next = reinterpret_cast<element_pack<T, Width> const*>(from)[i];
      for (int j = 0; j < Width; ++j) sum.values[j] += static_cast<float>(next.values[j]);
    }
    element_pack<Mean, Width> result;
    for (int j = 0; j < Width; ++j) result.values[j] = Mean(sum.values[j] * inverse_ranks);
    reinterpret_cast<element_pack<Mean, Width>*>(mean)[i] = result;
  }
};

//! Copies between a table of tensors and the contiguous array `staged`, 16 bytes per call, with one
//! load where both sides are aligned. It copies into the array if T is const, and into the tensors
//! otherwise. An absent tensor reads as zeros, and is not written.
template <class T>
struct copy_staged {
  static constexpr std::int64_t width = 16 / sizeof(T);
  tensor_view<T> tensors;
  std::remove_const_t<T>* staged;
  std::int64_t length;

  SCAPE_HOST_DEVICE void operator()(std::int64_t window) const noexcept {
    auto const first = window * width, n = length - first < width ? length - first : width;
    auto* const direct = tensors.find(first, n);
    using pack = element_pack<std::remove_const_t<T>, static_cast<int>(width)>;
    auto const both =
        reinterpret_cast<std::uintptr_t>(direct) | reinterpret_cast<std::uintptr_t>(staged);
    if (direct != nullptr && n == width && both % sizeof(pack) == 0) {
      auto& slot = reinterpret_cast<pack*>(staged)[window];
      if constexpr (std::is_const_v<T>) {
        slot = *reinterpret_cast<pack const*>(in_global_memory(direct));
      } else {
        *reinterpret_cast<pack*>(in_global_memory(direct)) = slot;
      }
      return;
    }
    for (std::int64_t j = 0; j < n; ++j) {
      auto* const element = direct != nullptr ? direct + j : tensors.find(first + j, 1);
      if constexpr (std::is_const_v<T>) {
        staged[first + j] = element == nullptr ? T(0.0F) : *element;
      } else if (element != nullptr) {
        *element = staged[first + j];
      }
    }
  }
  //! The host's faster path, which copies a whole range of 16-byte groups at once.
  void run_range(std::int64_t first_window, std::int64_t last_window) const noexcept {
    auto const first = first_window * width, n = std::min(last_window * width, length) - first;
    auto* const array = staged + first;
    if constexpr (std::is_const_v<T>) {
      copy_window(tensors + first, n, array);
    } else {
      for_each_run(tensors + first, n, [=](std::int64_t offset, T* run, std::int64_t count) {
        if (run != nullptr) std::copy_n(array + offset, count, run);
      });
    }
  }
};

//! Copies 16 bytes of a flat vector per index, with one load where both sides are aligned.
template <class T>
struct copy_flat {
  static constexpr int width = 16 / sizeof(T);
  T const* from;
  T* to;
  std::int64_t length;

  SCAPE_HOST_DEVICE void operator()(std::int64_t i) const noexcept {
    using pack = element_pack<T, width>;
    auto const both = reinterpret_cast<std::uintptr_t>(from) | reinterpret_cast<std::uintptr_t>(to);
    auto const end = (i + 1) * width;
    if (both % sizeof(pack) == 0 && end <= length) {
      reinterpret_cast<pack*>(to)[i] = reinterpret_cast<pack const*>(from)[i];
    } else {
      for (auto j = i * width; j < end && j < length; ++j) to[j] = from[j];
    }
  }
};

//! The squared gradient norm for one rank's part of the model, and whether that part is finite. The
//! ranks of a node add these up.
struct part_norm {
  double squared;
  drift_record record;
};

//! Combines the results of check() within a node. All its ranks then agree on whether to skip the
//! step, and on the factor that clips a spike in the node's gradient.
struct share_check {
  step_state* state;
  double most;  //!< A node's gradient is clipped to this norm; 0 sets no bound.

  [[nodiscard]] SCAPE_HOST_DEVICE double own() const { return state->own_norm * state->own_norm; }
  SCAPE_HOST_DEVICE void take(double sum) const { state->own_clip = clip_to(most, std::sqrt(sum)); }
};

//! Combines the norms within a node after the all-to-all. All its ranks then have the norm of the
//! whole mean gradient, and agree on whether to skip the step.
struct share_norm {
  step_state* state;

  [[nodiscard]] SCAPE_HOST_DEVICE double own() const { return state->squared_norm; }
  SCAPE_HOST_DEVICE void take(double sum) const { state->squared_norm = sum; }
};

template <class Share>
struct write_part_norm {
  Share share;
  part_norm* own;
  SCAPE_HOST_DEVICE void operator()() const {
    *own = {share.own(), share.state->drift.record(/*finite=*/share.state->nonfinite == 0)};
  }
};

template <class Share>
struct add_part_norms {
  Share share;
  part_norm const* all;
  int ranks;
  std::int64_t stride;
  SCAPE_HOST_DEVICE void operator()() const {
    auto& s = *share.state;
    double sum = 0;
    s.nonfinite = 0;
    for (int r = 0; r < ranks; ++r) {
      auto const& [squared, record] = all[r * stride];
      sum += squared;
      s.nonfinite += record.rate < 0 ? 1 : 0;
      if (!s.broken) s.drift.compare(record, s.drift.node, r, /*leading=*/r == 0);
    }
    share.take(sum);
  }
};

}  // namespace scape::detail
