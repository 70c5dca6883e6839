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
//! @param layout  the schedule's
template <execution_context Context>
[[nodiscard]] std::size_t single_buffer_moment_rebuild_bytes(layout const& layout) {
  return detail::mask_index<Context>::bytes(layout, 1);
}

//! One optimizer step on the schedule's shard. Under the mask, the rule updates the moments from
//! `sums` and yields new weights; the other coordinates grow one step staler. Not collective.
//! Blocks on the host, and enqueues on ctx.stream on CUDA.
//!
//! @param ctx       scratch: single_buffer_moment_rebuild_bytes<Context>(layout)
//! @param schedule  gives the layout, the shard and the hyperparameters; its step count grows by 1
//! @param mask      the shard's layout.words_per_shard() words, without frozen elements
//! @param sums      one per set bit: sparse_reduce_scatter's, with schedule.gradient_coefficient()
//! @param state     the shard's moments and staleness, which the call updates
//! @param gradient  the shard's part of this rank's own gradient; {} for adamw and adams. A rule
//!                  without bounded staleness learns from it in which steps a coordinate had none.
//! @param weights   the shard's part; the rule starts from weights + state.weight_residual
//! @param updated   output: one new weight per sum, for sparse_all_gather with gather_mode::delta
//! Throws argument_error before anything changes; for the mask's bits on CUDA, see synchronize().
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

//! The same in place.
//! @param ctx, schedule, mask, sums, state, gradient  as for the overload with `updated`
//! @param weights  the shard's part, which receives the new weights; their rounding error goes to
//!                 state.weight_residual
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
