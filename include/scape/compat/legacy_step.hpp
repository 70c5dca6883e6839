// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The policy by which the options and template parameters of 0.2a change a step of
//! sparse_optimizer. detail/optimizer/policy.hpp documents its members.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <algorithm>
#include <cmath>
#include <concepts>
#include <cstdint>
#include <span>
#include <type_traits>

#include <scape/compat/detail/half_codes.hpp>
#include <scape/compat/detail/score_choice.hpp>
#include <scape/compat/legacy_options.hpp>
#include <scape/detail/host/norm.hpp>
#include <scape/detail/step/decide.hpp>

namespace scape::detail {

//! Clips by the ranks' root mean square norm. On entry state->nonfinite holds the sum of their
//! squared norms, which is finite exactly if all gradients are.
struct clip_mean_square {
  step_state* state;
  double const* own_square;
  double most;
  int ranks;
  bool skip_nonfinite;
  SCAPE_HOST_DEVICE void operator()() const {
    auto& s = *state;
    auto const divisor = static_cast<double>(s.divisor);
    bool const finite = is_finite(s.nonfinite);
    auto const norm = std::sqrt(s.nonfinite / ranks) / divisor;
    s.own_norm = std::sqrt(*own_square) / divisor;
    s.own_clip = static_cast<float>(finite && norm > most ? most / norm : 1.0);
    s.nonfinite = finite || !skip_nonfinite ? 0 : 1;
  }
};

//! unmasked_moment::decay, after the update, which has set the age of all sent coordinates to 0.
struct decay_unsent_moment {
  step_state const* state;
  std::uint16_t const* age;
  float* m;
  SCAPE_HOST_DEVICE void operator()(std::int64_t i) const {
    if (!state->skipped && age[i] != 0) m[i] *= state->scalars.beta1;
  }
};

template <class Weights>
struct add_weight_residual {
  Weights weights;
  float const* rest;
  float* master;
  SCAPE_HOST_DEVICE void operator()(std::int64_t i) const {
    master[i] = static_cast<float>(weights[i]) + rest[i];
  }
};

template <class Rule, class Context, class Wire, class Statistic>
struct legacy_policy {
  using rule = rule_of<Rule>;
  using codes = std::conditional_t<has_half_range<Wire>, half_codes, wire_codes>;

  Statistic statistic = {};
  std::span<float> master = {};  //!< for master_weights(); may be empty

  [[nodiscard]] static step_config configure(caller op, sparse_optimizer_options const& given) {
    auto const o = resolved<Rule, Wire>(op, given);
    auto config = config_of<rule_of<Rule>>(o);
    config.scores_before_send = scores_before_send<rule_of<Rule>, Statistic>(o);
    config.bounds_staleness = bounds_staleness<Rule, Statistic>(o);
    if (o.legacy_recipe) {
      config.kept_masks = std::max(config.kept_masks, 1);
      config.dense_calls = std::max(o.lag, 1);
      config.observers_wait_for_masks = true;  // so that a capture can follow them
    }
    config.selects_first_masks = o.first == first_mask::statistic;
    if (config.selects_first_masks) config.dense_calls = 0;
    config.counts_step_last = uses_statistic<Statistic>(o);  // it must see the old count
    config.own_norm_limit = o.clip_norm;
    config.fingerprint = legacy_options_hash(o, has_half_range<Wire>);
    config.legacy_scalars = rebuild_scalars{
        .beta1 = o.beta1,
        .inverse_one_minus_beta1 = static_cast<float>(1 / (1 - static_cast<double>(o.beta1))),
        .beta2 = o.beta2,
        .one_minus_beta2 = 1 - o.beta2,
        .epsilon = o.epsilon,
        .moment_scaling = o.moment_scaling,
        .step_scaling = o.step_scaling};
    if (o.tau_max > 0) config.legacy_scalars.tau_max = o.tau_max;
    return config;
  }
  static void expect_valid(caller op, sparse_optimizer_options const& o) {
    expect_valid_legacy(op, o);
  }
  [[nodiscard]] static float weight_decay(caller op, step_config const& config,
                                          step_arguments const& arguments) {
    return weight_decay_of(op, config.options, arguments);
  }

  template <class C, class Gradient>
  static bool clips(caller op, Context const& ctx, optimizer_state<C>& s,
                    Gradient const& gradient) {
    auto const& o = s.config.options;
    if (o.clip_norm <= 0 || o.clip != clip_scope::mean_square) return false;
    auto* const state = s.arrays.state;
    partial_sums<C> const sums{s};
    own_norm(op, ctx, s.layout, s.arrays.trained.data(), gradient, state,
             bound_gradient{nullptr, sums.own(), s.own_norm_bound});
    sums.gather(ctx).wait(ctx);
    auto const squares = sums.totals(&state->nonfinite);
    clip_mean_square const clipping{state, sums.own(), s.own_norm_bound, s.ranks(),
                                    o.skip_nonfinite};
    runtime<Context>::run(op, ctx, in_order(squares, clipping));
    return true;
  }
  template <class Gradient, class F>
  void with_score(step_config const& config, shard_view<Gradient> const& shard, F const& f) const {
    detail::with_score<Rule, Context>(config.options, statistic, shard, f);
  }
  template <class F>
  static void with_rule(step_config const& config, F const& f) {
    detail::with_rule<Rule>(config.options.legacy_recipe, f);
  }
  template <class C, class Weights>
  void after_update(caller op, Context const& ctx, optimizer_state<C> const& s,
                    Weights const& weights) const {
    auto const& a = s.arrays;
    if (s.config.options.unmasked == unmasked_moment::decay) {
      runtime<Context>::for_each_index(op, ctx, std::ssize(a.m),
                                       decay_unsent_moment{a.state, a.age.data(), a.m.data()});
    }
    if (master.empty()) return;
    runtime<Context>::for_each_index(op, ctx, std::ssize(master),
                                     add_weight_residual<decltype(read_only(weights))>{
                                         read_only(weights), a.rest.data(), master.data()});
  }
  static void amend_report(step_report& report, step_config const& config,
                           step_state const& state) noexcept {
    auto const& o = config.options;
    if (o.clip_norm > 0 || (o.legacy_recipe && o.max_norm == 0)) {
      report.clip_factor = double{state.own_clip};
      report.gradient_norm = state.own_norm;
    }
    if (o.legacy_recipe) report.step = state.steps - (state.skipped || state.steps == 0 ? 0 : 1);
  }
};

}  // namespace scape::detail
