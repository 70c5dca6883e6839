// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! From the one reduced buffer back to moments and weights, on the owner of a shard.

#include <cstddef>

#include <scape/concepts.hpp>
#include <scape/detail/fused_step.hpp>
#include <scape/detail/host/update.hpp>
#include <scape/optim/rule.hpp>
#include <scape/step_plan.hpp>

namespace scape {
namespace detail {

template <class Rule, class Context, class Gradient, class Weight>
void fused_rebuild(Context const& ctx, step_plan const& plan, received_messages const& received,
                   group_arguments const* groups, owned_state const& state,
                   Gradient const* gradient, Weight* weights, std::byte* message,
                   mask_origin origin = mask_origin::topk) {
  caller const who{"single_buffer_moment_rebuild", plan.rank, plan.layout.shards()};
  update_shard<Rule>(
      who, ctx, indexed(who, ctx, shards_of(plan).only(plan.rank), origin),
      update_job<Gradient, Weight>{plan.state, plan.ranges, groups, state, gradient, weights},
      encoded_values{received, plan.format, message});
}

}  // namespace detail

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
      {non_null(who, "gradient", gradient, detail::observing_rule<Rule> ? n : 0),
       non_null(who, "groups", groups, layout.parameter_groups()),
       non_null(who, "mask", plan.mask, layout.mask_words())});
  detail::fused_rebuild<Rule>(ctx, plan, received, groups, state, gradient, weights, message,
                              detail::mask_origin::user);
}

}  // namespace scape
