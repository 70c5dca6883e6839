// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What both front ends of a step share: the end of a step, and the delay. With a delay they finish
//! with hand_over(), which returns the remaining work as a delayed_step. The next step calls
//! deliver() to apply the resulting weight update.

#include <scape/detail/base/phase.hpp>
#include <scape/detail/checkpoint/migrations/whole_weights.hpp>
#include <scape/detail/comm/extensions.hpp>
#include <scape/detail/optimizer/report.hpp>
#include <scape/detail/optimizer/state.hpp>
#include <scape/detail/step/delay.hpp>
#include <scape/detail/step/select.hpp>
#include <scape/detail/step/update.hpp>

namespace scape::detail {

template <communicator C, class Rule, class Topology>
struct step_base {
  using context_type = typename C::context_type;
  using runtime = detail::runtime<context_type>;

  caller op;
  context_type ctx;
  optimizer_state<C>& s;
  Topology& topology;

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

 protected:
  [[nodiscard]] bucket_exchange<C> buckets(context_type const& work) const { return {op, work, s}; }
  template <class Weights>
  [[nodiscard]] auto update_of(context_type const& work, Weights const& weights,
                               group_arguments const* groups) const {
    return weight_update<C, Rule, decltype(weights.data())>{
        op, work, s, weights.data(), runs_of(weights), groups};
  }
  //! Call it once per step, after the ranks have agreed on their first.
  template <class Weights>
  void prepare_update(Weights const& weights) const {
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
  step_report const& end_with_mask(context_type const& stream, F const& send_mask) const {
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
