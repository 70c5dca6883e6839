// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Starts a new optimizer from the state of a dense AdamW.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>
#include <utility>

#include <scape/detail/checkpoint/master_weights.hpp>
#include <scape/detail/optimizer/state.hpp>
#include <scape/detail/step/select.hpp>

namespace scape::detail {

//! AdamW's state for one span of the layout, in host or device memory.
struct adamw_moments {
  float const* first = nullptr;
  float const* second = nullptr;
  float const* master_weights = nullptr;  //!< May be null.
};

//! Makes `steps` the number of the next step. As in step 0, no mask has been selected for that
//! step, and damping has yet to find its bases.
template <communicator C>
SCAPE_COLD void start_at_step(caller op, optimizer_state<C>& s, std::int64_t steps) {
  s.resume(op, steps, /*skipped=*/0);
  s.running = {};
  s.running.step = steps;
  auto const mask = leading_mask(s);
  auto const slot = s.masks.ring().global(steps);
  optimizer_state<C>::runtime::copy(op, slot.data(), mask.data(), slot.size_bytes());
  s.adopt_masks(op, mask);
  if (!s.damping) return;
  auto state = s.damping->plan().first_state();
  std::memcpy(state.data() + offsetof(damping_header, start), &steps, sizeof(steps));
  s.damping->restore(op, std::move(state));
}

//! Copies this rank's shards of the moments that AdamW had after `steps` > 0 steps. `moments` and
//! `weights` have one entry per span. The optimizer must be new, with a lag of 1. The call blocks.
template <communicator C, class Real>
SCAPE_COLD void start_from_adamw(caller op, optimizer_state<C>& s, std::int64_t steps,
                                 std::span<adamw_moments const> moments,
                                 std::span<std::span<Real> const> weights) {
  for (auto const& b : s.buckets) {
    auto const shard_end = b.own_weights + b.layout->shard_size(s.rank());
    for (std::size_t t = 0; t < moments.size(); ++t) {
      auto const& span = s.model().spans()[t];
      auto const begin = std::max(b.own_weights, span.offset);
      auto const end = std::min(shard_end, span.offset + span.length);
      if (begin >= end) continue;
      auto const skipped = begin - span.offset;
      auto const copy_shard = [&](std::span<float> sharded, float const* whole) {
        auto const to = sharded.subspan(at(b.owned_begin + begin - b.own_weights), at(end - begin));
        optimizer_state<C>::runtime::copy(op, to.data(), whole + skipped, to.size_bytes());
        return to;
      };
      copy_shard(s.arrays.m, moments[t].first);
      copy_shard(s.arrays.v, moments[t].second);
      if (moments[t].master_weights == nullptr) continue;
      subtract_model_weights<typename C::context_type>(
          op, copy_shard(s.arrays.rest, moments[t].master_weights), weights[t].data() + skipped);
    }
  }
  start_at_step(op, s, steps);
}

}  // namespace scape::detail
