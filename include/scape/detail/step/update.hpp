// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The second half of a step: each rank runs the update rule on its shard of each bucket, the
//! weight updates are all-gathered, and every rank applies them.

#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/detail/base/phase.hpp>
#include <scape/detail/host/update.hpp>
#include <scape/detail/optimizer/state.hpp>
#include <scape/detail/step/apply.hpp>
#include <scape/detail/step/decide.hpp>

namespace scape::detail {

//! Computes, all-gathers and applies a step's weight update. Weights is a pointer or a
//! tensor_view that starts at the model's first element.
template <communicator C, class Rule, class Weights>
struct weight_update {
  using context_type = typename C::context_type;
  using named = phase<context_type>;

  caller op;
  context_type ctx;
  optimizer_state<C>& s;
  //! The weights as kernels address them, and as host code does: see runs_of().
  Weights weights, weight_runs;
  group_arguments const* groups;

  //! Pipelines the buckets: one bucket's weight update is all-gathered while the next bucket's is
  //! computed and the previous one's is applied. In a hierarchy, the all-gathers within the node
  //! alternate with those between nodes.
  template <class Topology>
  void in_turn(Topology& topology) const {
    auto const count = s.buckets.size();
    for (std::size_t b = 0; b <= count; ++b) {
      if (b < count) rebuild(s.buckets[b]);
      named const gathering("scape::all_gather");
      if (b > 0) {
        finish_gather(s.buckets[b - 1]);
        if (b == count) end_transfer();
        if (!Topology::takes_turns) start_gather(b);
        apply_changes(op, ctx, s, topology, b - 1, b, weights, weight_runs, s.call());
        if (s.intake && s.intake->marked) s.intake->memory[b - 1].weights_ready.record(op, ctx);
      }
      if (b == 0 || Topology::takes_turns) start_gather(b);
    }
  }

  //! Runs a step one bucket at a time. Each bucket is sent, updated and applied before the next
  //! one reuses the message memory. `sender` is a bucket_exchange.
  template <class Topology, class Sender>
  SCAPE_COLD void in_pieces(Topology& topology, Sender const& sender) const {
    for (std::size_t b = 0; b < s.buckets.size(); ++b) {
      {
        named const sending("scape::reduce_scatter");
        sender.exchange_piece(b);
      }
      rebuild(s.buckets[b]);
      named const gathering("scape::all_gather");
      start_gather(b);
      finish_gather(s.buckets[b]);
      apply_changes(op, ctx, s, topology, b, b + 1, weights, weight_runs, s.call());
    }
    s.intake->pieces = piece_progress::applied;
  }

  //! Returns the buffer for one all-gather that all buckets share, which pays the network's latency
  //! only once. Returns an empty span if the buffer does not fit, or needs too much padding.
  [[nodiscard]] std::span<std::byte> joint_blocks() const {
    std::int64_t total = 0;
    for (auto& b : s.buckets) total += b.exchange().sizes().total;
    auto const block = s.joint_block(), bytes = s.ranks() * block;
    bool const is_short =
        !optimizer_state<C>::on_host && s.buckets.size() > 1 && bytes <= shared_collective_bytes;
    bool const fits = s.ranks() > 1 && bytes <= std::ssize(s.intake->shared) &&
                      (is_short || padded_total(total, block, s.ranks()) == bytes);
    return s.intake->shared.first(fits ? at(bytes) : 0);
  }
  template <class Topology>
  void together(Topology& topology, std::span<std::byte> blocks) const {
    rebuild_into(blocks);
    named const gathering("scape::all_gather");
    auto const work = s.buckets[0].beside_messages(ctx);
    gather_blocks(s, work, blocks).wait(work);
    end_transfer();
    apply_changes(op, ctx, s, topology, 0, s.buckets.size(), weights, weight_runs, s.call());
  }

  //! Computes and all-gathers the weight update, but does not apply it. Calls meanwhile() while the
  //! all-gather runs. With buckets, `blocks` is the buffer of their shared all-gather.
  template <class F>
  void gather_only(std::span<std::byte> blocks, F const& meanwhile) const {
    auto& first = s.buckets[0];
    auto const work = first.beside_messages(ctx);
    if (s.intake) {
      rebuild_into(blocks);
      auto all = gather_blocks(s, work, blocks, /*beside=*/true);
      meanwhile();
      all.wait(work);
    } else {
      rebuild(first);
      first.exchange().start_gather(work, first.flight.buffers.gathered, &s.comm_stream);
      meanwhile();
      finish_gather(first);
    }
  }

  //! Stops the clock of a step without the delay.
  SCAPE_NOINLINE void end_transfer() const {
    auto* const clock = &s.arrays.state->clock;
    auto const end = in_order(end_times{clock}, show_times{clock, &s.trainer_state()->clock});
    optimizer_state<C>::runtime::run(op, ctx, in_order(s.begin_times_once(), end));
  }

 private:
  void rebuild_into(std::span<std::byte> blocks) const {
    auto const block = std::ssize(blocks) / s.ranks();
    for (auto* first = blocks.data(); auto& b : s.buckets) {
      rebuild(b, first + s.rank() * block);
      // Avoid designated initializers here, because nvcc 13.0 drops them from this assignment.
      b.flight.changes = {s.options().format, first, 0, s.rank(), nullptr, false, block};
      first += b.exchange().sizes().longest;
    }
    s.running.bytes.weights = block * (s.ranks() - 1);
  }
  void rebuild(bucket<C>& b) const {
    rebuild(b, b.exchange().own_block(b.flight.buffers.gathered).data());
  }
  //! Runs the update rule on this rank's shard, and encodes the weight update into `message`.
  SCAPE_NOINLINE void rebuild(bucket<C>& b, std::byte* message) const {
    b.flight.own_changes = message;
    named const rebuilding("scape::rebuild");
    if (s.damping && &b == s.buckets.data()) {
      s.damping->set_arguments(op, ctx, groups, s.arguments.paused_groups,
                               &s.arrays.state->skipped);
    }
    update_job<Weights> const job{
        .state = s.arrays.state,
        .ranges = b.scaled.ranges(),
        .groups = b.scaled.apply(op, ctx, groups),
        .own = s.arrays.owned(b.owned_begin),
        .weights = weights + b.own_weights,
        .group_scalars = s.arguments.group_scalars,
        .writes_weights = b.flight.writes_weights,
        .old_weights = static_cast<pointee<Weights> const*>(b.flight.old_weights),
        .rule_decays_matrices = s.config.rule_decays_matrices};
    encoded_values const values{b.flight.received, s.options().format, message, b.flight.sums};
    auto const shard = b.flight.shards.only(s.rank()).unless(&s.arrays.state->skipped);
    update_shard<Rule>(op, b.beside_messages(ctx), shard, job, values);
  }
  void start_gather(std::size_t number) const {
    if (number == s.buckets.size() || (s.ranks() == 1 && !s.damping)) return;
    auto& b = s.buckets[number];
    auto const work = b.beside_messages(ctx);
    b.exchange().start_gather(work, b.flight.buffers.gathered,
                              s.buckets.size() == 1 ? nullptr : &s.comm_stream);
  }
  void finish_gather(bucket<C>& b) const {
    b.flight.changes = b.exchange().finish_gather(b.beside_messages(ctx));
  }
};

}  // namespace scape::detail
