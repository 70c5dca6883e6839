// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The optimizer's step, for flat and hierarchical jobs, on the host and on CUDA:
//!
//!     accumulate   the gradient's norm; residual += gradient                       accumulate.hpp
//!     exchange     per bucket: pack, all-to-all, norm of the sums                     exchange.hpp
//!     decide       all-gather of norm and skip flag; the clip factor                    decide.hpp
//!     update       per bucket: the rule on the shard                                    update.hpp
//!     gather       all-gather of the weights' changes                                   update.hpp
//!     apply        every rank adds them to its weights                                   apply.hpp
//!     select       top-k per bucket; one all-gather of a later step's mask              select.hpp
//!
//! The step has two front ends: run() takes the whole gradient (whole_gradient.hpp), and
//! tensors().add() takes one tensor at a time (by_tensor.hpp). With buckets, run() uses the second.
//! In a hierarchy, the Topology adds dense collectives within a node: before accumulate, in decide
//! and after apply. In a flat job it does nothing.
//!
//! With options.delay the phases are the same, but the trainer's call returns earlier. The call
//! applies the previous step's weight update and accumulates the gradient. A background thread or
//! stream then runs exchange, decide, update, gather and select: see delay.hpp. After a jump of a
//! learning rate, the call waits for them: see rate_jumps.hpp.
//!
//! With options.damping, accumulate damps the gradient and apply damps the weight update: see
//! damping.hpp.
//!
//! The step computes the same as examples/compose, but fuses its passes: the update rule reads and
//! writes encoded messages directly. On CUDA the functions only enqueue work, and in steady state
//! none waits for the device. Weights and gradient arrive as a std::span or a tensor_list, whose
//! data() goes to the passes.

#include <cstdint>

#include <scape/detail/base/phase.hpp>
#include <scape/detail/checkpoint/migrations/whole_weights.hpp>
#include <scape/detail/comm/extensions.hpp>
#include <scape/detail/optimizer/report.hpp>
#include <scape/detail/optimizer/state.hpp>
#include <scape/detail/step/agreement.hpp>
#include <scape/detail/step/by_tensor.hpp>
#include <scape/detail/step/decide.hpp>
#include <scape/detail/step/delay.hpp>
#include <scape/detail/step/division.hpp>
#include <scape/detail/step/flat_topology.hpp>
#include <scape/detail/step/node_mean.hpp>
#include <scape/detail/step/select.hpp>
#include <scape/detail/step/share_times.hpp>
#include <scape/detail/step/update.hpp>
#include <scape/detail/step/whole_gradient.hpp>

namespace scape::detail {

template <communicator C, class Rule, class Topology>
struct optimizer_step {
  using context_type = typename C::context_type;
  using runtime = detail::runtime<context_type>;

  caller op;
  context_type ctx;
  optimizer_state<C>& s;
  Topology& topology;

  // The front end for a whole gradient. run() is a full step, whose parts are also callable.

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
    s.expect_ready(op, ctx);
    end_earlier_division(op, ctx, s);
    end_micro_batches(op, ctx, s);
    expect_ranks_alike<typename Gradient::value_type>(op, ctx, s, topology, weights);
    watch_rule_decay<Rule>(op, ctx, s);
    s.order.begin(op, step_phase::idle);
    s.begin_exchange(ctx);
    migrations::subtract_loaded_weights(op, s, weights);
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
    return select(ctx,
                  [&](context_type const& work) { send_next_mask(op, work, s, sent.scores()); });
  }

  // The front end for single tensors. tensors() adds the gradients. Then comes either finish(), or
  // exchange(), update() and select() in this order.

  //! Returns the object that adds gradients one tensor at a time. Throws argument_error if
  //! options.buckets is not set.
  [[nodiscard]] by_tensor<C, Topology> tensors() const { return {op, ctx, s, topology}; }

  template <class Weights>
  step_report const& finish(Weights const& weights) const {
    expect_weights(weights);
    if (s.delays()) return run_beside(hand_over(weights), weights);
    exchange();
    update(weights);
    return select(/*beside=*/true);
  }

  //! Completes the sparse reduce-scatter of all buckets. Writes the mean gradient's squared norm
  //! and the number of ranks with a non-finite gradient to the step_state.
  SCAPE_NOINLINE void exchange() const {
    tensors().finish();
    auto const sums = buckets(ctx).finish_exchanges(s.intake->scalars);
    add_now(s, ctx, topology.add_up(op, ctx, sums, share_norm{s.arrays.state}));
    share_times(op, ctx, s, topology);
    s.order.end_exchange();
  }
  template <class Weights>
  void update(Weights const& weights) const {
    expect_weights(weights);
    auto& in = *s.intake;
    s.order.begin(op, step_phase::update);
    check_weights(weights);
    watch_weights(weights);
    apply_loaded_changes(op, ctx, s, weights.data(), runs_of(weights));
    decide(op, ctx, s, {}, /*may_skip=*/true);

    in.marked = s.options().overlap_forward && !runtime::is_capturing(op, ctx);
    auto const* groups = s.arguments.stored().data();
    // Copy the arguments if the update overlaps with the next forward pass, because the trainer may
    // call set_arguments() again before the update has run.
    if (in.marked) {
      runtime::enqueue_copy(op, ctx, in.arguments.data(), groups, in.arguments.size_bytes());
      groups = in.arguments.data();
    }
    auto const changes = update_of(
        in.marked && !s.in_pieces() ? in.side_stream.after(op, ctx) : ctx, weights, groups);
    if (s.in_pieces()) {
      changes.in_pieces(topology, buckets(ctx));
      changes.end_transfer();
      mark_weights();
    } else {
      auto const blocks = changes.joint_blocks();
      bool const by_bucket = blocks.empty() || (in.marked && !optimizer_state<C>::on_host);
      by_bucket ? changes.in_turn(topology) : changes.together(topology, blocks);
    }
    in.unsent = s.buckets.size();
    s.report = end_transfers(s);
    s.order.end_update();
  }
  //! Selects and sends the next mask, which ends the step. Does nothing if the step has already
  //! ended. On CUDA the work runs on a separate stream if `beside` is true.
  SCAPE_NOINLINE step_report const& select(bool beside) const {
    if (!s.order.is_at(step_phase::select)) return s.report;
    s.order.begin(op, step_phase::select);
    beside = beside && !runtime::is_capturing(op, ctx);
    return select(beside ? s.intake->side_stream.after(op, ctx) : ctx, [&](auto const& work) {
      auto const sent = buckets(work);
      sent.take_back_if_skipped();
      sent.keep_sums_if_skipped();
      send_next_mask(op, work, s, sent.template scores<Rule>());
    });
  }

  // With a delay, both front ends finish with hand_over(), which returns the remaining work as a
  // delayed_step. The next step calls deliver() to apply the resulting weight update.

  template <class Weights, class Gradient>
  [[nodiscard]] auto hand_over(Weights const& weights, Gradient const& gradient,
                               add_terms const& nonfinite) const {
    s.order.begin(op, step_phase::exchange);
    whole(gradient).take_in(nonfinite);
    return leave_in_flight(whole(gradient), weights);
  }
  template <class Weights>
  [[nodiscard]] auto hand_over(Weights const& weights) const {
    tensors().complete_all();
    s.order.guarded([&] { check_weights(weights); });
    deliver(weights);
    s.intake->marked = s.options().overlap_forward;
    mark_weights();
    tensors().finish();
    return leave_in_flight(buckets(ctx), weights);
  }
  //! Completes a delayed flush that is sent bucket by bucket. Such a flush writes the weights as it
  //! goes, so it must run in the trainer's call and not in the background. Collective; call it
  //! before deliver().
  template <class Weights>
  void finish_pieces(Weights const& weights) const {
    if (!s.in_flight() || !s.awaits_pieces()) return;
    s.await_delayed(ctx);
    s.order.expect_next(op, step_phase::idle);
    s.order.guarded([&] {
      auto const sender = buckets(ctx);
      update_of(ctx, weights, s.delay->arguments.data()).in_pieces(topology, sender);
      send_next_mask(op, s.for_masks(ctx), s, sender.template scores<Rule>());
      end_delayed(op, ctx, s);
    });
  }
  //! Applies the pending weight update of a delayed step or of a loaded checkpoint, and returns
  //! whether there was one.
  template <class Weights>
  SCAPE_NOINLINE bool deliver(Weights const& weights) const {
    if (!s.in_flight() && s.loaded.flight.kind == stored_flight::none) return false;
    s.await_delayed(ctx);
    s.expect_no_pieces(op);
    s.order.guarded([&] {
      if (!s.in_flight()) {
        apply_loaded_changes(op, ctx, s, weights.data(), runs_of(weights));
        return topology.all_gather(op, ctx, weights.data());
      }
      if (s.intake) buckets(ctx).keep_sums_if_skipped();
      s.report = s.delay->report;
      s.report_next_density();
      s.end_flight();
      report_outcome(op, ctx, s, s.slots.calls(),
                     show_times{&s.arrays.state->clock, &s.trainer_state()->clock});
      phase<context_type> const applying("scape::deliver");
      if (!s.in_pieces()) {
        apply_changes(op, ctx, s, topology, 0, s.buckets.size(), weights.data(), runs_of(weights),
                      s.slots.calls() - 1);
      }
      end_messages(op, ctx, s);
    });
    s.show_notices();
    return true;
  }
  //! Applies a delayed step's pending weight update when the trainer asks for it between steps.
  template <class Weights>
  step_report const& deliver_now(Weights const& weights) const {
    expect_equal(op, "the length of weights", std::ssize(weights), s.model().size());
    s.expect_ready(op, ctx);
    if (deliver(weights) && s.intake) mark_weights();
    return s.report;
  }

  void wait_for_weights(std::int64_t tensor) const {
    auto const& in = s.expect_intake(op);
    auto const& span = expect_tensor(op, s.model(), tensor);
    // A CUDA graph capture cannot wait for an event recorded outside it. It does not need to,
    // because synchronize() precedes every capture.
    if (!in.marked || span.length == 0 || runtime::is_capturing(op, ctx)) return;
    in.memory[topology.bucket_of(s, span.offset + span.length - 1)].weights_ready.wait(op, ctx);
  }

 private:
  template <class Weights, class Gradient>
  SCAPE_NOINLINE step_report const& run_with_buckets(Weights const& weights,
                                                     Gradient const& gradient) const {
    s.expect_lengths(op, weights.size(), gradient.size());
    s.expect_ready(op, ctx);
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
  [[nodiscard]] bucket_exchange<C> buckets(context_type const& work) const { return {op, work, s}; }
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
  template <class Weights>
  [[nodiscard]] auto update_of(context_type const& work, Weights const& weights,
                               group_arguments const* groups) const {
    return weight_update<C, Rule, decltype(weights.data())>{
        op, work, s, weights.data(), runs_of(weights), groups};
  }
  template <class Weights>
  void expect_weights(Weights const& weights) const {
    static_cast<void>(s.expect_intake(op));
    expect_equal(op, "the length of weights", std::ssize(weights), s.model().size());
  }

  //! In the first step, checks that all ranks have the same weights. With buckets this cannot
  //! happen earlier, because the trainer passes the weights only at the end of a step.
  template <class Weights>
  void check_weights(Weights const& weights) const {
    if (!s.slots.started()) {
      expect_same_first_step(op, ctx, s, topology, s.arguments.staged(),
                             hash_of_weights(op, ctx, s, weights));
      s.time.gathered = nullptr;  // That comparison has overwritten the ranks' times.
    }
    watch_rule_decay<Rule>(op, ctx, s);
    migrations::subtract_loaded_weights(op, s, weights);
  }
  //! Hashes the weights for the drift check, in the steps in which that is due. Call it once per
  //! step, after the previous step's update has reached the weights and before decide().
  template <class Weights>
  void watch_weights(Weights const& weights) const {
    bool const gathers_checks = s.intake || s.delays() || s.options().skip_nonfinite;
    if (s.binding.audits && gathers_checks && s.ranks() > 1 && s.slots.started())
      s.hasher.add_if_due(op, ctx, weights.data(), s.arrays.state, s.slots.calls());
  }
  void mark_weights() const {
    if (!s.intake->marked) return;
    for (auto const& each : s.intake->memory) each.weights_ready.record(op, ctx);
  }

  template <class Sender, class Weights>
  [[nodiscard]] auto leave_in_flight(Sender sender, Weights const& weights) const {
    watch_weights(weights);
    auto later = update_of(ctx, weights, s.delay->arguments.data());
    delayed_step<C, Rule, Topology, Sender, decltype(later)> rest{op,       ctx,    s,
                                                                  topology, sender, later};
    rest.hand_over();
    return rest;
  }
  //! Starts the remaining phases of a delayed step on the background thread or stream. If the step
  //! is a flush or follows a jump of a rate, also waits for them and applies the weight update.
  template <class Rest, class Weights>
  step_report const& run_beside(Rest const& rest, Weights const& weights) const {
    auto const job = [rest](context_type const& work) {
      phase<context_type> const running("scape::transfer");
      auto const step = rest.on(work);
      hints<C>::begin_tail(*step.s.comm, work);
      step.send();
      step.s.delay->background.release(step.op, work);
      step.finish(step.sum());
      hints<C>::end_tail(*step.s.comm, work);
    };
    if (s.call() == s.config.delay_start() && s.noise_rank() == 0)
      warn_of_early_delay(op, s.config);
    if (s.noise_rank() == 0) hints<C>::note_delay(*s.comm);
    bool const waits = s.follow_jumps(s.call());
    comm_locks const locks{comm_lock::of(op, *s.comm), topology.node_lock(op)};
    s.order.guarded([&] { s.delay->background.start(op, ctx, locks, job); });
    if (!s.delay->has_copies) s.await_delayed(ctx);
    if constexpr (Rest::has_buckets) finish_pieces(weights);
    return waits ? deliver_now(weights) : s.report;
  }

  //! Calls send_mask(context) to select and send the next mask, and then ends and reports the step.
  template <class F>
  step_report const& select(context_type const& stream, F const& send_mask) const {
    bool const capturing = runtime::is_capturing(op, ctx);
    {
      phase<context_type> const selecting("scape::select");
      auto const work = s.for_masks(stream);
      send_mask(work);
      if (capturing) {  // A CUDA graph capture must join every stream that it forks.
        s.masks.ring().wait_all(work);
        s.join(ctx);
      }
      if (s.counts_last()) runtime::run(op, ctx, end_step{s.arrays.state});
    }
    end_messages(op, ctx, s);
    s.report.bytes.mask += s.mask_bytes();
    report_outcome(op, ctx, s, s.slots.calls() + 1);
    static_cast<void>(s.follow_jumps(s.slots.calls()));  // This step has waited anyway.
    s.slots.count_step(capturing);
    s.report_next_density();
    s.order.end_step();
    s.show_notices();
    return s.report;
  }
};

}  // namespace scape::detail
