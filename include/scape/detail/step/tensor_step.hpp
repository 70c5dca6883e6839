// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The step's front end for single tensors. tensors() adds the gradients. Then comes either
//! finish(), or exchange(), update() and select() in this order.

#include <cstdint>

#include <scape/detail/step/agreement.hpp>
#include <scape/detail/step/by_tensor.hpp>
#include <scape/detail/step/decide.hpp>
#include <scape/detail/step/share_times.hpp>
#include <scape/detail/step/step_base.hpp>

namespace scape::detail {

template <communicator C, class Rule, class Topology>
struct tensor_step : step_base<C, Rule, Topology> {
  using base = step_base<C, Rule, Topology>;
  using base::op, base::ctx, base::s, base::topology, base::deliver;
  using typename base::runtime;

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
    return end_with_mask(beside ? s.intake->side_stream.after(op, ctx) : ctx,
                         [&](auto const& work) {
                           auto const sent = buckets(work);
                           sent.take_back_if_skipped();
                           sent.keep_sums_if_skipped();
                           send_next_mask(op, work, s, sent.template scores<Rule>());
                         });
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

  void wait_for_weights(std::int64_t tensor) const {
    auto const& in = s.expect_intake(op);
    auto const& span = expect_tensor(op, s.model(), tensor);
    // A CUDA graph capture cannot wait for an event recorded outside it. It does not need to,
    // because synchronize() precedes every capture.
    if (!in.marked || span.length == 0 || runtime::is_capturing(op, ctx)) return;
    in.memory[topology.bucket_of(s, span.offset + span.length - 1)].weights_ready.wait(op, ctx);
  }

 protected:
  using base::buckets, base::end_with_mask, base::leave_in_flight, base::mark_weights,
      base::prepare_update, base::run_beside, base::update_of, base::watch_weights;

 private:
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
    prepare_update(weights);
  }
};

}  // namespace scape::detail
