// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The step's front end for a whole gradient. run() is a full step, whose parts are also callable.
//! With buckets, it passes the gradient on to the front end for single tensors.

#include <scape/detail/step/division.hpp>
#include <scape/detail/step/node_mean.hpp>
#include <scape/detail/step/tensor_step.hpp>
#include <scape/detail/step/whole_gradient.hpp>

namespace scape::detail {

template <communicator C, class Rule, class Topology>
struct whole_step : tensor_step<C, Rule, Topology> {
  using base = tensor_step<C, Rule, Topology>;
  using base::op, base::ctx, base::s, base::topology, base::deliver, base::exchange, base::finish,
      base::hand_over, base::tensors;
  using typename base::context_type, typename base::runtime;

  template <class Weights, class Gradient>
  step_report const& run(Weights const& weights, Gradient const& gradient) const {
    if (s.intake) return run_with_buckets(weights, gradient);
    begin(weights, gradient);
    deliver(weights);
    auto step = *this;  // the node's mean takes some of its scratch memory
    auto const mean = step.mean_in_node(gradient);
    auto const nonfinite = step.check(mean, Topology::is_flat);
    if (s.delays()) return run_beside(step.hand_over(weights, mean, nonfinite), weights);
    auto const norm = step.exchange(mean, nonfinite);
    return step.finish(weights, mean, norm, do_nothing{});
  }

  template <class Weights, class Gradient>
  SCAPE_NOINLINE void begin(Weights const& weights, Gradient const& gradient) const {
    s.expect_no_buckets(op);
    s.expect_lengths(op, weights.size(), gradient.size());
    s.expect_step(op, ctx);
    end_earlier_division(op, ctx, s);
    end_micro_batches(op, ctx, s);
    expect_ranks_alike<typename Gradient::value_type>(op, ctx, s, topology, weights);
    prepare_update(weights);
    s.order.begin(op, step_phase::idle);
    s.begin_exchange(ctx);
    if (!s.delays()) watch_weights(weights);
  }
  //! Computes the norm of this rank's gradient, if clipping or skip_nonfinite needs it. With
  //! skip_nonfinite, the returned function object counts the ranks whose gradient has an Inf or a
  //! NaN; a delayed step counts only this rank or node. For `may_send` see whole_gradient::check().
  template <class Gradient>
  [[nodiscard]] add_terms check(Gradient const& gradient, bool may_send) const {
    abandon_on_failure const guard{s};
    if (auto* const divisor = &s.arrays.state->divisor; s.delay)
      runtime::enqueue_copy(op, ctx, divisor, &s.trainer_state()->divisor, sizeof(float));
    auto nonfinite = whole(gradient).check(!s.delays(), may_send);
    share_check const share{s.arrays.state, s.own_norm_bound};
    if (s.needs_own_norm()) nonfinite = topology.add_up(op, ctx, nonfinite, share);
    s.order.end_check();
    return nonfinite;
  }
  //! Adds the gradient to the residual and runs the sparse reduce-scatter. Returns a function
  //! object that adds up the squared norm of the mean gradient over the ranks.
  template <class Gradient>
  [[nodiscard]] add_terms exchange(Gradient const& gradient, add_terms const& nonfinite) const {
    s.order.begin(op, step_phase::exchange);
    abandon_on_failure const guard{s};
    auto norm = whole(gradient).exchange(nonfinite);
    if (s.options().max_norm > 0) norm = topology.add_up(op, ctx, norm, share_norm{s.arrays.state});
    share_times(op, s.buckets[0].beside_messages(ctx), s, topology);
    s.order.end_exchange();
    return norm;
  }
  template <class Weights, class Gradient, class Then>
  SCAPE_NOINLINE step_report const& finish(Weights const& weights, Gradient const& gradient,
                                           add_terms const& norm, Then const& after_weights) const {
    s.order.begin(op, step_phase::update);
    abandon_on_failure const guard{s};
    decide(op, ctx, s, norm, /*may_skip=*/false);
    update_of(ctx, weights, s.arguments.stored().data()).in_turn(topology);
    after_weights();
    s.report = end_transfers(s);
    auto const sent = whole(gradient);
    return end_with_mask(
        ctx, [&](context_type const& work) { send_next_mask(op, work, s, sent.scores()); });
  }

  template <class Weights, class Gradient>
  [[nodiscard]] auto hand_over(Weights const& weights, Gradient const& gradient,
                               add_terms const& nonfinite) const {
    s.order.begin(op, step_phase::exchange);
    whole(gradient).take_in(nonfinite);
    return leave_in_flight(whole(gradient), weights);
  }

 private:
  using base::end_with_mask, base::leave_in_flight, base::prepare_update, base::run_beside,
      base::update_of, base::watch_weights;

  template <class Weights, class Gradient>
  SCAPE_NOINLINE step_report const& run_with_buckets(Weights const& weights,
                                                     Gradient const& gradient) const {
    s.expect_lengths(op, weights.size(), gradient.size());
    s.expect_step(op, ctx);
    tensors().add_all(runs_of(gradient));
    return finish(weights);
  }

  //! A scope guard that ends the running transfer if the step fails. The messages of step() lie in
  //! scratch memory, which the caller may free after an exception.
  struct abandon_on_failure {
    optimizer_state<C>& s;
    ~abandon_on_failure() {
      if (s.order.is_at(step_phase::failed)) s.buckets[0].sent.reset();
    }
  };

  template <class Gradient>
  [[nodiscard]] auto whole(Gradient const& gradient) const {
    return whole_gradient<C, Rule, decltype(gradient.data())>{
        op, ctx, s, gradient.data(), runs_of(gradient), s.delay ? s.delay->messages : ctx.scratch};
  }
  template <class Gradient>
  [[nodiscard]] auto mean_in_node(Gradient const& gradient) {
    if constexpr (Topology::is_flat) {
      return gradient;
    } else {
      using named = phase<context_type>;
      if constexpr (Topology::takes_turns) {
        named const waiting("scape::mask");
        s.wait_for_mask_transfers(ctx);
        topology.meet();
      }
      named const reducing("scape::reduce_scatter");
      return topology.mean_of(op, ctx, gradient);
    }
  }
};

}  // namespace scape::detail
