// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The way back: the owner updates its shard of each bucket, the changes of the weights are
//! all-gathered, and every rank applies them.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/detail/base/phase.hpp>
#include <scape/detail/host/update.hpp>
#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

//! Weights and Gradient are pointers or tensor_views: to the model's first weight, and to the first
//! element of the optimizer's vector. Only a rule that observes reads the gradient.
template <communicator C, class Policy, class Weights, class Gradient>
struct weight_update {
  using context_type = typename C::context_type;
  using codes = typename Policy::codes;
  using timed = phase<context_type>;

  caller op;
  context_type ctx;
  optimizer_state<C>& s;
  Policy& policy;
  Weights weights;
  Gradient gradient;
  group_arguments const* groups;

  //! One bucket's changes travel while the next is updated and the one before is applied. In a
  //! hierarchy, the node's all-gather of a bucket lies between two of them.
  template <class Topology>
  void in_turn(Topology& topology) const {
    auto const count = s.buckets.size();
    for (std::size_t b = 0; b <= count; ++b) {
      if (b < count) {
        auto& next = s.buckets[b];
        rebuild(next, next.exchange().own_block(next.flight.gathered).data());
      }
      timed const gathering("scape::all_gather", s.running.milliseconds.all_gather);
      if (b > 0) {
        auto& done = s.buckets[b - 1];
        auto const messages = done.exchange().finish_gather(done.beside_messages(ctx));
        if (!Topology::takes_turns) start_gather(b);
        apply(done, messages);
        topology.all_gather(op, ctx, b - 1, weights);
        if (s.intake && s.intake->marked) s.intake->memory[b - 1].weights_ready.record(op, ctx);
      }
      if (b == 0 || Topology::takes_turns) start_gather(b);
    }
  }

  //! On the host a collective costs more than overlapping it gains, so all buckets share one
  //! all-gather if the pool holds that. Returns a rank's bytes in it, or 0.
  [[nodiscard]] std::int64_t joint_block() const {
    if (!optimizer_state<C>::on_host || s.ranks() == 1) return 0;
    std::int64_t block = 0, total = 0;
    for (auto& b : s.buckets) {
      block += b.exchange().sizes().longest;
      total += b.exchange().sizes().total;
    }
    bool const fits = s.ranks() * block <= std::ssize(s.intake->pool);
    return fits && padded_total(total, block, s.ranks()) == s.ranks() * block ? block : 0;
  }
  void together(std::int64_t block) const {
    auto const all = s.intake->pool.first(static_cast<std::size_t>(s.ranks() * block));
    std::span const own(all.data() + s.rank() * block, static_cast<std::size_t>(block));
    for (auto* message = own.data(); auto& b : s.buckets) {
      rebuild(b, message);
      message += b.exchange().sizes().longest;
    }
    timed const gathering("scape::all_gather", s.running.milliseconds.all_gather);
    auto& counts = byte_counts::zeroed(s.ranks()).recv;
    std::ranges::fill(counts, block);
    auto const work = s.buckets[0].beside_messages(ctx);
    s.comm->all_gather(work, std::as_bytes(own), all, counts).wait(work);
    for (auto* first = all.data(); auto& b : s.buckets) {
      apply(b, {.format = s.options().format, .data = first, .own = s.rank(), .stride = block});
      first += b.exchange().sizes().longest;
    }
  }

 private:
  [[nodiscard]] masked_shards unless_skipped(bucket<C> const& b) const noexcept {
    return b.flight.shards.unless(&s.arrays.state->skipped);
  }
  //! Runs the rule on the shard, and encodes how its weights change into `message`.
  void rebuild(bucket<C> const& b, std::byte* message) const {
    timed const rebuilding("scape::rebuild", s.running.milliseconds.rebuild);
    auto const first = b.layout->begin(s.rank());
    update_job<Gradient, Weights> const job{.state = s.arrays.state,
                                            .ranges = b.scaled.ranges(),
                                            .groups = b.scaled.apply(op, ctx, groups),
                                            .own = s.arrays.owned(b.owned_begin),
                                            .gradient = gradient + (b.begin + first),
                                            .weights = weights + (b.model_begin + first),
                                            .group_scalars = s.arguments.group_scalars};
    encoded_values const values{b.flight.received, s.options().format, message, b.flight.sums};
    Policy::with_rule(s.config, [&](auto rule) {
      update_shard<typename decltype(rule)::type, codes>(
          op, b.beside_messages(ctx), unless_skipped(b).only(s.rank()), job, values);
    });
    policy.after_update(op, ctx, s, job.weights);
  }
  void start_gather(std::size_t number) const {
    if (number == s.buckets.size() || s.ranks() == 1) return;
    auto& b = s.buckets[number];
    auto const work = b.beside_messages(ctx);
    b.exchange().start_gather(s.buckets.size() == 1 ? work : s.comm_stream.after(op, work),
                              b.flight.gathered);
  }
  void apply(bucket<C> const& b, message_set messages) const {
    if (s.ranks() == 1) return;
    messages.omit_own = true;  // rebuild() has moved the owner's weights
    unpack<codes>(op, b.beside_messages(ctx), unless_skipped(b), messages,
                  apply_to<Weights>{weights + b.model_begin, s.options().format == wire::float32});
  }
};

}  // namespace scape::detail
