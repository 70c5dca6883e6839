// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The fused overload of single_buffer_moment_rebuild, and that of 0.2a.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <cstddef>

#include <scape/compat/detail/fused_step.hpp>
#include <scape/compat/moment_rebuild.hpp>
#include <scape/single_buffer_moment_rebuild.hpp>

namespace scape {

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
SCAPE_DEPRECATED("use the overload with a rebuild_schedule")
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
  detail::expect_equal(who, "the length of the received messages", received.bytes,
                       plan.messages.block(plan.rank), advice);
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
  update_shard<rule>(who, ctx, detail::indexed(who, ctx, detail::shards_of(plan).only(plan.rank)),
                     detail::update_job<Gradient const*, Weight*>{plan.state, plan.ranges, groups,
                                                                  state, gradient, weights},
                     detail::encoded_values{received, plan.format, message, plan.sums});
}

}  // namespace scape
