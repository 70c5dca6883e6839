// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The parts of a step that options.damping adds: refreshing the bases, and boosting and damping
//! the weight update. accumulate.hpp damps the gradient.
//!
//! Bases that step t refreshes are all-gathered concurrently with the next mask. Step t + 1
//! switches to them after adding its gradient and before applying its weight update. That is the
//! earliest point at which a delayed step has them without an extra wait.

#include <algorithm>
#include <cstdint>

#include <scape/detail/arithmetic/rule_decay.hpp>
#include <scape/detail/optimizer/state.hpp>
#include <scape/detail/primitives/damped_change.hpp>

namespace scape::detail {

//! Warns if damping's decoupled weight decay replaces another kind in Rule, in the first step that
//! decays a matrix. Call it in every step, after the ranks have agreed on their first.
template <class Rule, communicator C>
void watch_rule_decay(caller op, typename C::context_type const& ctx, optimizer_state<C>& s) {
  using runtime = typename optimizer_state<C>::runtime;
  if (declares_weight_decay<Rule> || !s.damping || !s.binding.audits || s.noise_rank() != 0) return;
  if (!s.slots.started()) {
    double decoupled = 0;
    runtime::run(op, ctx, probe_decoupled_decay<Rule>{s.arrays.state, s.arrays.exchanged.data()});
    runtime::synchronize(op, ctx, *s.comm);
    runtime::copy(op, &decoupled, s.arrays.exchanged.data(), sizeof(decoupled));
    s.replaces_rule_decay = decoupled == 0;
  }
  auto const decays = [&](parameter_span const& span) {
    return has_matrices(span) &&
           span.decay_scale * s.arguments.staged()[at(span.group)].weight_decay != 0;
  };
  if (!s.replaces_rule_decay || std::ranges::none_of(s.model().spans(), decays)) return;
  s.replaces_rule_decay = false;
  warn(op, concat({"the rule '", s.config.rule,
                   "' does not use weight_decay as decoupled decay. With damping it gets 0 for "
                   "matrices, and the step applies decoupled decay instead. Declare `static "
                   "constexpr bool applies_weight_decay = true` in the rule to keep its own kind, "
                   "or false to accept this"}));
}

//! Throws peer_error if the ranks' shares differ in a step that refreshes damping bases.
template <communicator C>
void expect_same_shares(optimizer_state<C>& s) {
  if (s.damping) s.notices.expect_same_shares(s.who_in_job(), s.damping->refreshes(s.call()));
}

//! Refreshes the damping bases that are due, and starts their all-gather. Call it before the mask's
//! all-gather. With buckets, a skipped step has already added its gradients to the statistics from
//! which the bases are estimated, so those statistics are discarded first.
template <communicator C>
void send_bases(caller op, typename C::context_type const& ctx, optimizer_state<C>& s) {
  if (!s.damping) return;
  expect_same_shares(s);
  if (s.intake && s.damping->observes(s.call()))
    s.damping->forget_if(op, ctx, &s.arrays.state->skipped);
  if (auto const turn = s.damping->plan().turn_at(s.call()))
    s.damping->refresh(s.who(op.operation), ctx, *s.comm, alarm_of(s.arrays.state), *turn);
}

//! Switches to the damping bases that the previous step refreshed, if any, and fixes who refreshes
//! them in this step. Call it once the step has added all its gradients and received its mask.
template <communicator C>
void adopt_bases(caller op, typename C::context_type const& ctx, optimizer_state<C>& s) {
  if (s.damping && s.damping->refreshes(s.call() - 1)) {
    s.damping->adopt(op, ctx, &s.arrays.state->broken,
                     damping_fade::at(s.call(), s.config.undelayed_warm_up()));
  }
  if (s.damping && s.damping->refreshes(s.call())) s.damping->fix_substitutes();
}

//! Adapts the boosts of the matrices that begin in a bucket. Call it before applying the bucket's
//! weight update. `weights` starts at the model's first element.
template <communicator C, class Weights>
void boost_matrices(caller op, typename C::context_type const& ctx, optimizer_state<C> const& s,
                    bucket<C> const& b, Weights const& weights, bool const* skip) {
  s.damping->boost(op, ctx, read_only(weights), {b.begin, b.end()}, b.model_begin - b.begin, skip);
}

//! Returns the object that applies and damps the weight update of step number `step` for one
//! bucket. `weights` is the host's view of the weights, as returned by runs_of().
template <communicator C, class Weights>
[[nodiscard]] damped_change<C, Weights> change_of(caller op, typename C::context_type const& ctx,
                                                  optimizer_state<C> const& s, bucket<C> const& b,
                                                  Weights const& weights, std::int64_t step,
                                                  bool const* skip) {
  weight_rest rest{s.arrays.owned(b.owned_begin).rest};
  if (rest.values != nullptr)
    rest.elements = {b.begin + b.layout->begin(s.rank()), b.begin + b.layout->begin(s.rank() + 1)};
  row_pass const pass{
      .mode = row_mode::in_place, .skip = skip, .step = step, .is_update = true, .has_gains = true};
  return {op, ctx, *s.damping, pass, weights, {b.begin, b.end()}, b.model_begin - b.begin, rest};
}

}  // namespace scape::detail
