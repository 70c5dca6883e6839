// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! From the one reduced buffer back to moments and weights, on the owner of a shard.

#include <cstddef>
#include <optional>
#include <span>

#include <scape/concepts.hpp>
#include <scape/detail/primitives/single_buffer_moment_rebuild.hpp>
#include <scape/float16.hpp>
#include <scape/moment_state.hpp>
#include <scape/rebuild_schedule.hpp>
#include <scape/span.hpp>
#include <scape/update_rule.hpp>

namespace scape {

//! Scratch bytes: none on the host.
template <execution_context Context>
[[nodiscard]] std::size_t single_buffer_moment_rebuild_bytes(layout const& layout) {
  return detail::mask_index<Context>::bytes(layout, 1);
}

//! One optimizer step on the schedule's shard. Under the mask, the rule updates the moments from
//! `sums` and yields new weights; the other coordinates grow one step staler. Not collective.
//! Blocks on the host, and enqueues on CUDA. Throws argument_error before anything is changed.
//!
//! @param mask      the shard's layout.words_per_shard() words, without frozen elements
//! @param sums      one per set bit: sparse_reduce_scatter's, with schedule.gradient_coefficient()
//! @param gradient  the shard's part of this rank's own gradient; {} for adamw and adams. For a
//! rule
//!                  without bounded staleness, it tells in which steps a stale coordinate had none.
//! @param weights   the shard's part; the rule starts from weights + state.weight_residual
//! @param updated   one new weight per sum, for sparse_all_gather with gather_mode::delta
//! @param ctx       scratch: single_buffer_moment_rebuild_bytes<Context>(layout)
template <update_rule Rule, execution_context Context, class Weights,
          class Gradient = std::span<float const>>
void single_buffer_moment_rebuild(Context const& ctx, rebuild_schedule<Context>& schedule,
                                  context_span<Context, mask_word const> mask,
                                  context_span<Context, float const> sums,
                                  moment_state const& state, Gradient const& gradient,
                                  Weights const& weights, context_span<Context, float> updated) {
  detail::standalone_rebuild::run<Rule>(ctx, schedule, mask, sums, state,
                                        detail::read_reals<Context>(gradient),
                                        detail::read_reals<Context>(weights), updated);
}

//! The same in place: writes the new weights to `weights`, and their rounding error to
//! state.weight_residual.
template <update_rule Rule, execution_context Context, class Weights,
          class Gradient = std::span<float const>>
void single_buffer_moment_rebuild(Context const& ctx, rebuild_schedule<Context>& schedule,
                                  context_span<Context, mask_word const> mask,
                                  context_span<Context, float const> sums,
                                  moment_state const& state, Gradient const& gradient,
                                  Weights&& weights) {
  detail::standalone_rebuild::run<Rule>(
      ctx, schedule, mask, sums, state, detail::read_reals<Context>(gradient),
      detail::const_span(detail::written_reals<Context>(weights)), std::nullopt);
}

}  // namespace scape
