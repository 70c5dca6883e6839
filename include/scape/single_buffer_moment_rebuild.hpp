// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! From the one reduced buffer back to moments and weights, on the owner of a shard.

#include <cstddef>
#include <optional>
#include <span>

#include <scape/compat/moment_rebuild.hpp>
#include <scape/concepts.hpp>
#include <scape/detail/primitives/rebuild.hpp>
#include <scape/float16.hpp>
#include <scape/moment_state.hpp>
#include <scape/optim/rule.hpp>
#include <scape/rebuild_schedule.hpp>
#include <scape/step_plan.hpp>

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
//! @param gradient  the shard's part of this rank's own gradient; {} for adamw and adams. A rule
//!                  with `observe` needs it. For one without bounded staleness, it tells in which
//!                  steps a stale coordinate had none.
//! @param weights   the shard's part; the rule starts from weights + state.weight_residual
//! @param updated   one new weight per sum, for sparse_all_gather with gather_mode::delta
//! @param ctx       scratch: single_buffer_moment_rebuild_bytes<Context>(layout)
template <update_rule Rule, execution_context Context, real_range Weights,
          real_range Gradient = std::span<float const>>
void single_buffer_moment_rebuild(Context const& ctx, rebuild_schedule<Context>& schedule,
                                  std::span<mask_word const> mask, std::span<float const> sums,
                                  moment_state const& state, Gradient const& gradient,
                                  Weights const& weights, std::span<float> updated) {
  detail::standalone_rebuild::run<detail::rule_of<Rule>>(ctx, schedule, mask, sums, state,
                                                         detail::const_span(gradient),
                                                         detail::const_span(weights), updated);
}

//! The same in place: writes the new weights to `weights`, and their rounding error to
//! state.weight_residual.
template <update_rule Rule, execution_context Context, real_range Weights,
          real_range Gradient = std::span<float const>>
void single_buffer_moment_rebuild(Context const& ctx, rebuild_schedule<Context>& schedule,
                                  std::span<mask_word const> mask, std::span<float const> sums,
                                  moment_state const& state, Gradient const& gradient,
                                  Weights&& weights) {
  detail::standalone_rebuild::run<detail::rule_of<Rule>>(
      ctx, schedule, mask, sums, state, detail::const_span(gradient),
      detail::const_span(detail::mutable_span(weights)), std::nullopt);
}

// The fused form, with a step_plan from step_memory. Pointers carry no lengths, so it checks only
// the mask, null pointers and overlaps.

//! Updates moments and weights of this rank's shard where the mask is set, by the rule, and sets
//! the ages there to 0. How the weights changed is written to `message`, rounded to the wire, and
//! the model's weights follow it; what rounding left out is kept in `state.rest`.
//!
//! @param groups    learning rate and weight decay, one per parameter group
//! @param gradient  this rank's own, from the shard's first on; only rules that observe read it
//! @param weights   the model's, from the shard's first on; float or a 16-bit float
//! @param ctx       scratch: step_memory<context>::scratch_bytes(layout)
template <update_rule Rule, execution_context Context, class Gradient, class Weight>
void single_buffer_moment_rebuild(Context const& ctx, step_plan const& plan,
                                  received_messages const& received, group_arguments const* groups,
                                  owned_state const& state, Gradient const* gradient,
                                  Weight* weights, std::byte* message) {
  using detail::non_null;
  using rule = detail::rule_of<Rule>;
  auto const& layout = plan.layout;
  detail::caller const who{"single_buffer_moment_rebuild", plan.rank, layout.shards()};
  detail::runtime<Context>::expect_usable(who, ctx);
  auto const n = layout.shard_size(plan.rank), bytes = plan.messages.shape(plan.rank).bytes();
  constexpr auto advice = "pass what sparse_reduce_scatter returned in this step";
  detail::expect_equal(who, "the length of the received messages", received.bytes, bytes, advice);
  detail::expect_equal(who, "the number of received messages", received.ranks, layout.shards(),
                       advice);
  detail::expect_disjoint(
      who,
      {non_null(who, "m", state.m, n),
       non_null(who, "v", state.v, Rule::keeps_second_moment ? n : 0),
       non_null(who, "age", state.age, n), detail::named_buffer("rest", state.rest, n),
       non_null(who, "weights", weights, n), non_null(who, "message", message, bytes)},
      {non_null(who, "gradient", gradient, detail::observing_rule<rule> ? n : 0),
       non_null(who, "groups", groups, layout.parameter_groups()),
       non_null(who, "mask", plan.mask, layout.mask_words())});
  detail::fused_rebuild<rule>(ctx, plan, received, groups, state, gradient, weights, message,
                              detail::mask_origin::user);
}

}  // namespace scape
