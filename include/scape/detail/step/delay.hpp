// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The part of a delayed step that runs beside the trainer, from the exchange to the next mask.
//! The next call applies its changes: see optimizer_step::deliver().

#include <concepts>
#include <cstddef>

#include <scape/detail/optimizer/report.hpp>
#include <scape/detail/step/bucket_exchange.hpp>
#include <scape/detail/step/node_mean.hpp>
#include <scape/detail/step/update.hpp>

namespace scape::detail {

//! Called in the first delayed step. A warm-up of a few steps is as good as none.
SCAPE_COLD inline void warn_of_early_delay(caller who, step_config const& config) {
  constexpr std::int64_t early = 100;
  if (config.options.damping > 0 || config.delay_start() >= early) return;
  warn(who, concat({"the delay begins in step ", config.delay_start(),
                    " without damping, which costs loss early in a run. Set damping = 8, or a "
                    "later delay_start"}));
}

//! Ends a delayed step that has sent the next mask.
template <communicator C>
void end_delayed(caller op, typename C::context_type const& ctx, optimizer_state<C>& s) {
  {
    phase<typename C::context_type> const waiting("scape::mask", s.running.milliseconds.mask);
    s.complete_masks(ctx);
  }
  if (s.counts_last()) optimizer_state<C>::runtime::run(op, ctx, end_step{s.arrays.state});
  s.running.bytes.mask += s.mask_bytes();
  s.delay->report = end_transfers(s);
}

//! Sender is a whole_gradient or a bucket_exchange, and Update a weight_update. After hand_over(),
//! a thread or a stream runs send(), sum() and finish() of on(its context).
template <communicator C, class Rule, class Topology, class Sender, class Update>
struct delayed_step {
  using context_type = typename C::context_type;
  using runtime = detail::runtime<context_type>;
  using timed = phase<context_type>;
  static constexpr bool has_buckets = std::same_as<Sender, bucket_exchange<C>>;

  caller op;
  context_type ctx;
  optimizer_state<C>& s;
  Topology& topology;
  Sender sender;
  Update update;

  //! Ends the step for the trainer, once its mask is indexed. Copies the arguments, this rank's
  //! verdict on its gradient, and the selected weights of its shard.
  void hand_over() const {
    auto& delay = *s.delay;
    arena& memory = delay.memory;
    delay.begin(op, s.buckets, s.call());
    runtime::enqueue_copy(op, ctx, delay.arguments.data(), s.arguments.stored().data(),
                          delay.arguments.size_bytes());
    auto* const scalars = has_buckets ? s.intake->scalars : nullptr;
    runtime::run(op, ctx, hand_over_step{s.arrays.state, delay.trainer_state, scalars});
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
    s.slots.count_step(false);
    s.order.end_step();
  }
  [[nodiscard]] delayed_step on(context_type work) const {
    auto moved = *this;
    work.scratch = s.delay->scratch;
    moved.ctx = moved.sender.ctx = moved.update.ctx = work;
    return moved;
  }

  //! Sends the buckets. Afterwards the next gradient may be added, if the step has its copies.
  void send() const {
    if constexpr (has_buckets) {
      timed const sending("scape::reduce_scatter", s.running.milliseconds.reduce_scatter);
      if (s.in_pieces()) return;
      if (!s.delay->has_copies) return sender.send_each();
      sender.send_together(s.delay->blocks, s.delay->inbox);
      // Levels that take turns add no gradient to the residual before the step ends.
      if (!Topology::takes_turns)
        make_shortlists<Rule>(op, ctx, s, s.delay->memory, s.delay->hints);
    }
  }
  [[nodiscard]] add_terms sum() const {
    auto* const state = s.arrays.state;
    return topology.add_up(op, ctx, sender.finish_exchanges(&state->dropped), share_norm{state});
  }
  void finish(add_terms const& sums) const {
    decide(op, ctx, s, sums, true);
    sender.take_back_if_skipped();
    if (s.in_pieces()) return;  // see optimizer_step::finish_pieces()
    update.gather_only(s.delay->blocks, [&] {
      timed const selecting("scape::select", s.running.milliseconds.select);
      send_next_mask(op, ctx, s, sender.template scores<Rule>());
    });
    end_delayed(op, ctx, s);
  }
};

}  // namespace scape::detail
