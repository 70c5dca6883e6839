// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The part of a delayed step that runs concurrently with the trainer, from the all-to-all to the
//! selection of the next mask. The trainer's next call applies the resulting weight update: see
//! optimizer_step::deliver().

#include <concepts>
#include <cstddef>

#include <scape/detail/optimizer/report.hpp>
#include <scape/detail/step/bucket_exchange.hpp>
#include <scape/detail/step/node_mean.hpp>
#include <scape/detail/step/share_times.hpp>
#include <scape/detail/step/update.hpp>

namespace scape::detail {

//! Warns if an undamped run starts its delay within the first 100 steps, which hurts convergence.
//! The first delayed step calls this function.
SCAPE_COLD inline void warn_of_early_delay(caller who, step_config const& config) {
  constexpr std::int64_t early = 100;
  if (config.options.damping > 0 || config.delay_start() >= early) return;
  warn(who, concat({"the delay begins in step ", config.delay_start(),
                    " without damping, which costs loss early in a run. Set damping = 8, or a "
                    "later delay_start"}));
}

//! Waits for the all-gather of the next mask, and stores the report of the delayed step.
template <communicator C>
void end_delayed(caller op, typename C::context_type const& ctx, optimizer_state<C>& s) {
  {
    phase<typename C::context_type> const waiting("scape::mask");
    s.complete_masks(ctx);
  }
  optimizer_state<C>::runtime::run(op, ctx, end_times{&s.arrays.state->clock});
  if (s.counts_last()) optimizer_state<C>::runtime::run(op, ctx, end_step{s.arrays.state});
  s.running.bytes.mask += s.mask_bytes();
  s.delay->report = end_transfers(s);
}

//! The background work of a delayed step. The trainer calls hand_over(). A thread or stream then
//! gets a copy for its own context from on(), and calls send(), sum() and finish() on that copy.
//! Sender is a whole_gradient or a bucket_exchange, and Update is a weight_update.
template <communicator C, class Rule, class Topology, class Sender, class Update>
struct delayed_step {
  using context_type = typename C::context_type;
  using runtime = detail::runtime<context_type>;
  using named = phase<context_type>;
  static constexpr bool has_buckets = std::same_as<Sender, bucket_exchange<C>>;

  caller op;
  context_type ctx;
  optimizer_state<C>& s;
  Topology& topology;
  Sender sender;
  Update update;

  //! Ends the trainer's part of the step, and copies what the trainer may change afterwards: the
  //! learning rates and weight decays, this rank's non-finite flag, and the weights of its shard
  //! that the mask selects. The mask's index must have been built.
  void hand_over() const {
    auto& delay = *s.delay;
    arena& memory = delay.memory;
    delay.begin(op, s.buckets, s.call());
    runtime::enqueue_copy(op, ctx, delay.arguments.data(), s.arguments.stored().data(),
                          delay.arguments.size_bytes());
    auto* const scalars = has_buckets ? s.intake->scalars : nullptr;
    hand_over_step const copies{s.arrays.state, delay.trainer_state, scalars,
                                delay.arguments.data()};
    runtime::run(op, ctx, in_order(copies, s.begin_times_once()));
    if (has_buckets && !s.in_pieces()) {
      arena joint(s.intake->blocks, op);
      std::int64_t const block = s.joint_block();
      delay.blocks = joint.take<std::byte>(s.ranks() * block);
      delay.inbox = joint.take<std::byte>(delay.has_copies ? (s.ranks() - 1) * block : 0);
    }
    for (auto& b : s.buckets) {
      b.flight.writes_weights = false;
      if (!delay.has_copies) continue;
      auto const shard = b.flight.shards.only(s.rank());
      auto weights = update.weights + b.own_weights;
      auto* const copy = memory.take<pointee<decltype(weights)>>(shard.count(0)).data();
      gather_selected(op, ctx, shard, weights, copy);
      b.flight.old_weights = copy;
    }
    delay.in_flight = true;
    s.slots.count_step(/*captured=*/false);
    s.report_next_density();
    s.order.end_step();
  }
  [[nodiscard]] delayed_step on(context_type work) const {
    auto moved = *this;
    work.scratch = s.delay->scratch;
    moved.ctx = moved.sender.ctx = moved.update.ctx = work;
    return moved;
  }

  //! Packs and sends the values. With buckets and delay_state::has_copies, the trainer may add its
  //! next gradients to the residual as soon as this work is done.
  void send() const {
    if constexpr (has_buckets) {
      named const sending("scape::reduce_scatter");
      if (s.in_pieces()) return;
      if (!s.delay->has_copies) return sender.send_each();
      sender.send_together(s.delay->blocks, s.delay->inbox);
      // With takes_turns, no new gradient reaches the residual before this step ends, so the top-k
      // needs no copy of the residual.
      if (!Topology::takes_turns)
        make_shortlists<Rule>(op, ctx, s, s.delay->memory, s.delay->hints);
    } else {
      sender.send_taken();
    }
  }
  [[nodiscard]] add_terms sum() const {
    auto const sums =
        topology.add_up(op, ctx, sender.finish_exchanges(), share_norm{s.arrays.state});
    share_times(op, ctx, s, topology);
    return sums;
  }
  void finish(add_terms const& sums) const {
    decide(op, ctx, s, sums, /*may_skip=*/true);
    sender.take_back_if_skipped();
    // optimizer_step::finish_pieces() completes a flush that is sent bucket by bucket.
    if (s.in_pieces()) return;
    expect_same_shares(s);  // An exception during the all-gather would hide the cause from peers.
    update.gather_only(s.delay->blocks, [&] {
      named const selecting("scape::select");
      send_next_mask(op, ctx, s, sender.template scores<Rule>());
    });
    end_delayed(op, ctx, s);
  }
};

}  // namespace scape::detail
