// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Adds gradients to the residual, starts the all-to-all of each bucket that they complete, and
//! takes the norm of what arrives.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <utility>

#include <scape/detail/base/phase.hpp>
#include <scape/detail/buckets/adder.hpp>
#include <scape/detail/buckets/step_context.hpp>
#include <scape/detail/host/norm.hpp>
#include <scape/detail/optimizer/same_start.hpp>

namespace scape::detail {

//! In place of node_stage, for an optimizer without a hierarchy.
struct no_node {
  static constexpr bool exists = false;
};

//! The gradient of the layout's span number `tensor`; empty for zeros.
template <class T>
struct tensor_gradient {
  std::int64_t tensor;
  std::span<T const> values;
};

template <communicator C, class Node>
class bucket_sender : step_context<C> {
  using base = step_context<C>;
  using context_type = typename base::context_type;
  using runtime = typename base::runtime;
  using base::at;
  using base::change_ages;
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
  bucket_sender(base const& step, Node* node) noexcept : base(step), node_(node) {}

  //! For distinct tensors, in any order.
  template <class T>
  void add(std::span<tensor_gradient<T> const> gradients, bool last) const {
    expect_open();
    ++set_.lists;
    for (auto const& g : gradients) expect_gradient(g.tensor, std::ssize(g.values));
    s_.order.guarded([&] {
      open();
      gradient_adder<C, T> adder(*this, ctx_, !Node::exists, set_.report.milliseconds.check);
      for (auto const& g : gradients) {
        add_tensor(adder, at(g.tensor), g.values);
        if (!last) continue;
        complete(at(g.tensor));
        if (!can_send()) continue;
        adder.flush();
        send_complete_buckets();
      }
      adder.flush();
      if (last) make_progress();
    });
  }
  //! The tensors from this one on have had their last gradient. It may be their number.
  void complete_from(std::int64_t tensor) const {
    if (tensor != std::ssize(set_.added)) expect_tensor(op_, s_.model(), tensor);
    expect_open();
    s_.order.guarded([&] {
      send_from(at(tensor));
      make_progress();
    });
  }

  //! Begins the second half of the step.
  void send_the_rest() const {
    expect_open();
    s_.order.begin(op_, step_part::check);
    send_from(0);
  }

  void sum_the_rest() const {
    while (set_.unsummed > 0) sum(--set_.unsummed);
  }

  SCAPE_COLD void expect_alike(std::span<group_arguments const> groups,
                               std::uint64_t weights_hash) const {
    auto own = start_record_of(op_, s_.model(), s_.config, groups, s_.slots.calls(),
                               s_.loaded.masks_hash, weights_hash);
    auto const memory = std::as_writable_bytes(s_.arrays.exchanged);
    expect_same_start(s_.who(op_.operation), ctx_, *s_.comm, own, memory);
    if constexpr (Node::exists) node_->expect_alike(op_, ctx_, own);
  }

 private:
  void expect_gradient(std::int64_t tensor, std::int64_t length) const {
    auto const& span = expect_tensor(op_, s_.model(), tensor);
    expect(length == span.length || length == 0, op_, [&] {
      return "the gradient of '" + span.name + "' has " + std::to_string(length) +
             " elements, expected " + std::to_string(span.length) + " or none";
    });
    expect(!set_.open || set_.added[at(tensor)] != set_.complete, op_, [&] {
      return "tensor '" + span.name + "' has had its last gradient in this step, and may be sent " +
             "already; pass last = false for earlier ones, and finish every step";
    });
    expect(std::exchange(set_.listed_in[at(tensor)], set_.lists) != set_.lists, op_,
           [&] { return "tensor '" + span.name + "' is listed twice; add one gradient per call"; });
  }
  void expect_open() const {
    if (!set_.open) return s_.expect_ready(op_, ctx_);
    expect_scratch(op_, ctx_.scratch.size(), s_.needed_scratch);
    s_.order.expect_next(op_, step_part::check);
  }
  void open() const {
    if (std::exchange(set_.open, true)) return;
    set_.join(op_, ctx_);  // the top-k reads the residual
    std::ranges::fill(set_.added, 0);
    for (auto& b : set_.buckets) b.missing = b.tensors;
    set_.unsummed = set_.unsent = set_.buckets.size();
    set_.report = {};
    set_.residual.begin_step(op_, ctx_);
  }

  template <class T>
  void add_tensor(gradient_adder<C, T>& adder, std::size_t tensor,
                  std::span<T const> gradient) const {
    auto const& span = s_.model().spans()[tensor];
    if (gradient.empty() || span.policy == span_policy::frozen) return;
    auto const draw = set_.added[tensor]++;
    if constexpr (Node::exists) {
      auto const sums = node_->gradient() + span.offset;
      if (static_cast<void const*>(gradient.data()) == sums.data) return;
      adder.add(gradient, sums, draw, span.offset, draw == 0);
    } else {
      adder.judge(gradient);
      set_.for_each_awaiting(span, [&](std::size_t b) {
        auto const [begin, end] = set_.buckets[b].awaited;
        auto const first = std::max(begin, span.offset),
                   last = std::min(end, span.offset + span.length);
        adder.add(gradient.subspan(at(first - span.offset), at(last - first)),
                  set_.residual.of(op_, ctx_, b) + (first - begin), draw, first);
      });
    }
  }
  void complete(std::size_t tensor) const {
    auto const& span = s_.model().spans()[tensor];
    [[maybe_unused]] auto const added = std::exchange(set_.added[tensor], set_.complete);
    if constexpr (Node::exists) {
      auto const sums = node_->gradient() + span.offset;
      if (added == 0 && span.policy != span_policy::frozen)
        runtime::enqueue_clear(op_, ctx_, {sums.data, sums.bytes(span.length)});
    }
    set_.for_each_awaiting(span, [&](std::size_t b) { --set_.buckets[b].missing; });
  }
  [[nodiscard]] bool can_send() const {
    return set_.unsent > 0 && set_.buckets[set_.unsent - 1].missing == 0;
  }
  void send_complete_buckets() const {
    while (can_send()) send(--set_.unsent);
  }
  void send_from(std::size_t tensor) const {
    open();
    for (auto t = tensor; t < set_.added.size(); ++t) {
      if (set_.added[t] != set_.complete) complete(t);
    }
    send_complete_buckets();
  }

  //! In a hierarchy, one level's collective ends before the other's starts.
  void send(std::size_t number) const {
    auto& b = set_.buckets[number];
    bool const first = number + 1 == set_.buckets.size();
    if (first) wait_for_mask();
    timed const sending("scape::reduce_scatter", set_.report.milliseconds.reduce_scatter);
    auto const work = without_scratch(Node::exists ? set_.aside.after(op_, ctx_) : ctx_);
    auto const residual = set_.residual.of(op_, work, number);
    if constexpr (Node::exists) {
      if (!first) set_.buckets[number + 1].exchange().wait(work);
      auto inner = work;
      std::span const mean(node_->reduce_scatter(op_, inner, number), at(b.layout->size()));
      double within_sending = 0;
      gradient_adder<C, float> adder(*this, inner, true, within_sending);
      adder.judge(mean);
      adder.add(mean, residual, draw_of_node, b.model_begin);
      adder.flush();
    }
    arena memory(b.incoming, op_);
    auto const shards = masked(work, number, memory);
    auto& values = b.sent.emplace(s_.who(op_.operation), *s_.comm, shards, options().format);
    auto const& sizes = values.sizes();
    transfer_buffers const buffers{memory.take<std::byte>(sizes.own),
                                   b.outgoing.first(at(sizes.total - sizes.own)),
                                   memory.take<std::byte>(sizes.received()),
                                   {}};
    values.start_exchange(work, buffers, residual,
                          {.beside = &set_.wire, .all_beside = !Node::exists});
    b.flight = {shards, {}, nullptr, {}, memory.rest()};
    set_.residual.retire(op_, work, number);
    change_ages(work, b, 1, nullptr);
  }
  void wait_for_mask() const {
    timed const waiting("scape::mask", set_.report.milliseconds.mask);
    if (!s_.slots.started()) expect_alike({}, 0);  // the sizes of all messages depend on it
    s_.masks.complete(op_, s_.for_masks(ctx_), s_.slots.calls());
    if constexpr (Node::exists) s_.masks.ring().wait_for_transfers(ctx_);  // of later steps
  }
  [[nodiscard]] masked_shards masked(context_type const& work, std::size_t number,
                                     arena& memory) const {
    auto& b = set_.buckets[number];
    auto const call = s_.slots.calls();
    b.densities.plan(call, b.plan);
    auto const all = s_.masks.ring().global(call);
    auto const* const first = set_.first_words.data() + number * at(ranks());
    runtime::for_each_index(
        op_, work, std::ssize(b.mask),
        bucket_mask_word{all.data(), std::ssize(all) / ranks(), first, first + ranks(),
                         b.mask.data(), b.layout->words_per_shard()});
    masked_shards shards{&b.scaled.parameters(), 0, b.plan.counts, b.mask.data()};
    mask_index<context_type>::build(op_, work, shards, memory);
    return shards;
  }
  //! On the host, sums what has arrived. Threads and MPI also move data only within calls.
  void make_progress() const {
    if constexpr (optimizer_state<C>::on_host &&
                  requires(typename C::handle_type & handle) { handle.ready(ctx_); }) {
      for (auto b = set_.unsummed; b > set_.unsent; --b) {
        if (!set_.buckets[b - 1].exchange().ready(without_scratch(ctx_))) return;
        if (options().max_norm > 0 && b == set_.unsummed)
          sum(--set_.unsummed);  // it may be set later
      }
    }
  }
  void sum(std::size_t number) const {
    auto& b = set_.buckets[number];
    {
      timed const waiting("scape::reduce_scatter", set_.report.milliseconds.reduce_scatter);
      b.flight.received = b.exchange().finish_exchange(without_scratch(ctx_));
    }
    timed const summing("scape::sum", set_.report.milliseconds.rebuild);
    measure_job const job{&set_.facts->for_sums, options().format, b.flight.received,
                          s_.arrays.age.data() + b.owned_begin,
                          options().max_norm > 0 ? &set_.squares[number] : nullptr};
    arena scratch(b.flight.scratch, op_);
    b.flight.sums = sum_and_measure(op_, ctx_, b.flight.shards.only(rank()), job, scratch);
  }

  Node* node_;
};

}  // namespace scape::detail
