// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The arithmetic over the ranks of a node: in rank order, so that all backends agree bitwise.

#include <cmath>
#include <cstdint>

#include <scape/config.hpp>
#include <scape/detail/base/element_pack.hpp>
#include <scape/detail/update/step_state.hpp>

namespace scape::detail {

//! Averages `Width` elements per index in float. All pointers are aligned to that many.
template <class T, int Width>
struct mean_of_ranks {
  T const* own;
  T const* inbox;  //!< the other ranks' elements, `stride` apart
  std::int64_t stride;
  int rank, ranks;
  float inverse_ranks;
  float* mean;

  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE void operator()(std::int64_t i) const noexcept {
    element_pack<float, Width> sum = {};
    for (int r = 0; r < ranks; ++r) {
      auto const* const from = r == rank ? own : inbox + (r < rank ? r : r - 1) * stride;
      auto const next = reinterpret_cast<element_pack<T, Width> const*>(from)[i];
      for (int j = 0; j < Width; ++j) sum.values[j] += static_cast<float>(next.values[j]);
    }
    for (auto& value : sum.values) value *= inverse_ranks;
    reinterpret_cast<element_pack<float, Width>*>(mean)[i] = sum;
  }
};

//! What a rank knows of its part and tells its node.
struct part_norm {
  double squared;
  double nonfinite;
};

//! After check(): gives all parts the same skip decision, and the same clip factor for a spike in
//! the node's gradient.
struct share_check {
  step_state* state;
  double most;  //!< the largest norm of a node's gradient; 0: any

  [[nodiscard]] SCAPE_HOST_DEVICE part_norm own() const {
    return {state->own_norm * state->own_norm, state->nonfinite};
  }
  SCAPE_HOST_DEVICE void take(part_norm const& sum) const {
    state->nonfinite = sum.nonfinite;
    state->own_clip = clip_to(most, std::sqrt(sum.squared));
  }
};

//! After reduce(): gives all parts the norm of the whole mean gradient.
struct share_norm {
  step_state* state;

  [[nodiscard]] SCAPE_HOST_DEVICE part_norm own() const { return {state->squared_norm, 0}; }
  SCAPE_HOST_DEVICE void take(part_norm const& sum) const { state->squared_norm = sum.squared; }
};

template <class Share>
struct write_part_norm {
  Share share;
  part_norm* own;
  SCAPE_HOST_DEVICE void operator()() const { *own = share.own(); }
};

template <class Share>
struct add_part_norms {
  Share share;
  part_norm const* all;
  int ranks;
  SCAPE_HOST_DEVICE void operator()() const {
    part_norm sum = {};
    for (int r = 0; r < ranks; ++r) {
      sum.squared += all[r].squared;
      sum.nonfinite += all[r].nonfinite;
    }
    share.take(sum);
  }
};

}  // namespace scape::detail
