// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The step with options.buckets, from top to bottom:
//!
//!     add      a tensor's norm; residual += gradient; per complete bucket, pack and all-to-all
//!     reduce   the buckets that are left; norm of the sums; one all-gather of norm and skip flag
//!     update   per bucket, the rule on the shard and the all-gather of the changes
//!     select   top-k per bucket; one all-gather of the next mask
//!
//! sender.hpp has the first line, and selector.hpp the last. On CUDA every line enqueues work, and
//! none waits for it in a steady step.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <utility>

#include <scape/detail/base/phase.hpp>
#include <scape/detail/buckets/selector.hpp>
#include <scape/detail/buckets/sender.hpp>
#include <scape/detail/checkpoint/master_weights.hpp>
#include <scape/detail/host/update.hpp>
#include <scape/detail/optimizer/agreement.hpp>
#include <scape/detail/optimizer/report.hpp>
#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

//! Weights are a std::span or a tensor_list.
template <communicator C, class Rule, class Policy, class Node = no_node>
class bucket_step : step_context<C> {
  using base = step_context<C>;
  using context_type = typename base::context_type;
  using runtime = typename base::runtime;
  using base::at;
  using base::ctx_;
  using base::op_;
  using base::options;
  using base::rank;
  using base::ranks;
  using base::s_;
  using base::set_;
  using base::state;
  using base::without_scratch;
  using timed = phase<context_type>;

 public:
  //! Throws argument_error if the optimizer has no buckets.
  bucket_step(caller op, optimizer_state<C>& s, context_type const& ctx, Node* node = nullptr)
      : base(op, s, ctx), node_(node) {}

  template <class T>
  void add(std::int64_t tensor, std::span<T const> gradient, bool last) const {
    tensor_gradient<T> const one{tensor, gradient};
    add(std::span(&one, 1), last);
  }
  template <class T>
  void add(std::span<tensor_gradient<T> const> gradients, bool last) const {
    sender().add(gradients, last);
  }
  void complete_from(std::int64_t tensor) const { sender().complete_from(tensor); }

  //! Leaves the squared norm and the count of ranks with a non-finite gradient in the state.
  void reduce() const {
    sender().send_the_rest();
    if constexpr (Node::exists) set_.aside.join(op_, ctx_);
    sender().sum_the_rest();
    gather_terms();
    if constexpr (Node::exists) node_->share_terms(op_, ctx_, state());
    s_.order.next = step_part::update;
  }

  template <class Weights>
  void expect_weights(Weights const& weights) const {
    expect_equal(op_, "the length of weights", std::ssize(weights), s_.model().size());
  }
  template <class Weights>
  void update(Weights const& weights) const {
    expect_weights(weights);
    s_.order.begin(op_, step_part::update);
    if (!s_.slots.started()) start_with(weights);
    runtime::run(op_, ctx_, decide_step{state(), set_.facts, ranks(), options().max_norm});
    s_.history.push(op_, ctx_, state(), s_.masks.ring().global(s_.slots.calls()).data());

    bool const overlaps = options().overlap_forward && !runtime::is_capturing(op_, ctx_);
    auto const* groups = s_.arguments.stored().data();
    if (overlaps) {  // set_arguments() may come before the update has run
      runtime::enqueue_copy(op_, ctx_, set_.arguments.data(), groups, set_.arguments.size_bytes());
      groups = set_.arguments.data();
    }
    auto const work = without_scratch(overlaps ? set_.aside.after(op_, ctx_) : ctx_);
    auto const block = joint_block();
    block > 0 ? update_together(work, weights.data(), groups, block)
              : update_in_turn(work, weights.data(), groups, overlaps);
    set_.marked = overlaps;
    set_.open = false;
    set_.selects = true;
    s_.order.next = step_part::check;
    report(block);
    s_.warn_of_skips();
  }

  //! Ends the step, unless it has ended. On CUDA it runs on a stream of its own, if `aside`.
  void select(bool aside) const {
    if (!std::exchange(set_.selects, false)) return;
    s_.order.guarded([&] {
      timed const selecting("scape::select", s_.report.milliseconds.select);
      bool const capturing = runtime::is_capturing(op_, ctx_);
      auto work = aside && !capturing ? set_.aside.after(op_, ctx_) : ctx_;
      work.scratch = set_.pool;
      bucket_selector<C, Rule>(*this).run(work);
      if (capturing) {  // a capture must join every stream that it forks
        s_.masks.ring().wait_all(work);
        set_.join(op_, ctx_);
      }
      s_.report.bytes.mask = s_.masks.received_bytes();
      s_.slots.count_step(capturing);
    });
    if constexpr (optimizer_state<C>::on_host) report_state<Policy>(s_.report, s_, *state());
  }

  template <class Weights>
  step_report const& finish(Weights const& weights) const {
    expect_weights(weights);
    reduce();
    update(weights);
    select(true);
    return s_.report;
  }

  void wait_for_weights(std::int64_t tensor) const {
    auto const& span = expect_tensor(op_, s_.model(), tensor);
    // A capture follows a synchronize(), and cannot wait for an event from outside.
    if (!set_.marked || span.length == 0 || runtime::is_capturing(op_, ctx_)) return;
    set_.buckets[set_.bucket_of(span.offset + span.length - 1)].weights_ready.wait(op_, ctx_);
  }

 private:
  [[nodiscard]] bucket_sender<C, Node> sender() const noexcept { return {*this, node_}; }

  void gather_terms() const {
    auto const own = set_.terms.subspan(at(rank()), 1);
    auto const measured = options().max_norm > 0 ? static_cast<int>(set_.squares.size()) : 0;
    runtime::run(op_, ctx_, write_terms{set_.squares.data(), measured, set_.facts, own.data()});
    if (ranks() > 1) {
      auto& counts = byte_counts::zeroed(ranks()).recv;
      std::ranges::fill(counts, sizeof(step_terms));
      s_.comm->all_gather(ctx_, std::as_bytes(own), std::as_writable_bytes(set_.terms), counts)
          .wait(ctx_);
    }
    runtime::run(op_, ctx_, add_terms{set_.terms.data(), ranks(), state()});
  }

  //! In the first step, and the first after a load.
  template <class Weights>
  SCAPE_COLD void start_with(Weights const& weights) const {
    sender().expect_alike(s_.arguments.staged(), hash_of_weights(op_, ctx_, s_, weights));
    if (!std::exchange(s_.loaded.whole_master_weights, false)) return;
    for (auto const& b : set_.buckets) {
      subtract_model_weights<context_type>(
          op_, s_.arrays.rest.subspan(at(b.owned_begin), at(b.layout->shard_size(rank()))),
          runs_of(weights) + (b.model_begin + b.layout->begin(rank())));
    }
  }

  //! On the host a collective costs more than overlapping it gains, so all buckets share one
  //! all-gather if the pool holds that. Returns a rank's bytes in it, or 0.
  [[nodiscard]] std::int64_t joint_block() const {
    if (!optimizer_state<C>::on_host || Node::exists || ranks() == 1) return 0;
    std::int64_t block = 0, total = 0;
    for (auto& b : set_.buckets) {
      block += b.exchange().sizes().longest;
      total += b.exchange().sizes().total;
    }
    bool const fits = ranks() * block <= std::ssize(set_.pool);
    return fits && padded_total(total, block, ranks()) == ranks() * block ? block : 0;
  }
  template <class Weights>
  void update_together(context_type const& work, Weights const& weights,
                       group_arguments const* groups, std::int64_t block) const {
    auto const all = set_.pool.first(at(ranks() * block));
    auto const own = all.subspan(at(rank() * block), at(block));
    for (auto* message = own.data(); auto& b : set_.buckets) {
      rebuild(work, b, weights, groups, message);
      message += b.exchange().sizes().longest;
    }
    timed const gathering("scape::all_gather", set_.report.milliseconds.all_gather);
    auto& counts = byte_counts::zeroed(ranks()).recv;
    std::ranges::fill(counts, block);
    s_.comm->all_gather(work, std::as_bytes(own), all, counts).wait(work);
    for (auto* first = all.data(); auto& b : set_.buckets) {
      apply(work, b, {.format = options().format, .data = first, .own = rank(), .stride = block},
            weights);
      first += b.exchange().sizes().longest;
    }
  }
  //! One bucket's changes travel while the next is updated and the one before is applied.
  template <class Weights>
  void update_in_turn(context_type const& work, Weights const& weights,
                      group_arguments const* groups, bool marks) const {
    auto const count = set_.buckets.size();
    for (std::size_t b = 0; b <= count; ++b) {
      if (b < count) {
        auto& next = set_.buckets[b];
        next.flight.gathered = set_.gather_room(op_, b);
        rebuild(work, next, weights, groups,
                next.exchange().own_block(next.flight.gathered).data());
      }
      timed const gathering("scape::all_gather", set_.report.milliseconds.all_gather);
      auto const start = [&] {
        if (b == count || ranks() == 1) return;
        auto& next = set_.buckets[b];
        next.exchange().start_gather(set_.wire.after(op_, work), next.flight.gathered);
      };
      if (b > 0) {
        auto& done = set_.buckets[b - 1];
        auto const messages = done.exchange().finish_gather(work);
        if constexpr (!Node::exists) start();
        apply(work, done, messages, weights);
        if constexpr (Node::exists) node_->all_gather(op_, work, b - 1, weights);
        if (marks) done.weights_ready.record(op_, work);
      }
      if (b == 0 || Node::exists) start();
    }
  }
  template <class Weights>
  void rebuild(context_type const& work, bucket<C>& b, Weights const& weights,
               group_arguments const* groups, std::byte* message) const {
    timed const rebuilding("scape::rebuild", set_.report.milliseconds.rebuild);
    auto const own = weights + (b.model_begin + b.layout->begin(rank()));
    update_job<decltype(read_only(weights)), Weights> const job{
        .state = state(),
        .ranges = b.scaled.ranges(),
        .groups = b.scaled.apply(op_, work, groups),
        .own = s_.arrays.owned(b.owned_begin),
        .gradient = read_only(own),  // unread: no rule observes
        .weights = own,
        .group_scalars = s_.arguments.group_scalars};
    auto const& step = b.flight;
    encoded_values const values{step.received, options().format, message, step.sums};
    update_shard<Rule>(op_, work, step.shards.only(rank()).unless(&state()->skipped), job, values);
  }
  template <class Weights>
  void apply(context_type const& work, bucket<C> const& b, message_set messages,
             Weights const& weights) const {
    if (ranks() == 1) return;
    messages.omit_own = true;  // rebuild() has moved the owner's weights
    unpack(op_, work, b.flight.shards.unless(&state()->skipped), messages,
           apply_to<Weights>{weights + b.model_begin, options().format == wire::float32});
  }
  void report(std::int64_t block) const {
    auto& r = s_.report = set_.report;
    r.step = s_.slots.calls();
    std::int64_t sent = 0;
    for (auto& b : set_.buckets) {
      sent += b.plan.total();
      report_traffic(r, b.exchange().sizes());
      b.sent.reset();
    }
    if (block > 0) r.bytes.parameters = r.bytes.weights = block * (ranks() - 1);
    r.bytes.control = std::int64_t{sizeof(step_terms)} * (ranks() - 1);
    report_density(r, sent, s_.layout.size());
  }

  Node* node_;
};

}  // namespace scape::detail
