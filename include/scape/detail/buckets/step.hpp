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
//! On CUDA every line enqueues work, and none waits for it in a steady step.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <utility>

#include <scape/detail/base/phase.hpp>
#include <scape/detail/checkpoint/master_weights.hpp>
#include <scape/detail/host/norm.hpp>
#include <scape/detail/host/update.hpp>
#include <scape/detail/optimizer/agreement.hpp>
#include <scape/detail/optimizer/report.hpp>
#include <scape/detail/optimizer/state.hpp>
#include <scape/detail/update/accumulate.hpp>

namespace scape::detail {

inline parameter_span const& expect_tensor(caller op, layout const& model, std::int64_t tensor) {
  expect(tensor >= 0 && tensor < std::ssize(model.spans()), op, [&] {
    return "tensor " + std::to_string(tensor) + " is not one of the layout's " +
           std::to_string(model.spans().size());
  });
  return model.spans()[static_cast<std::size_t>(tensor)];
}

//! In place of node_stage, for an optimizer without a hierarchy.
struct no_node {
  static constexpr bool exists = false;
};

//! Weights are a std::span or a tensor_list.
template <communicator C, class Rule, class Policy, class Node = no_node>
class bucket_step {
  using context_type = typename C::context_type;
  using runtime = detail::runtime<context_type>;
  using timed = phase<context_type>;

 public:
  //! Throws argument_error if the optimizer has no buckets.
  bucket_step(caller op, optimizer_state<C>& state, context_type const& ctx, Node* node = nullptr)
      : op_(op), s_(state), set_(state.expect_buckets(op)), ctx_(ctx), node_(node) {}

  template <class T>
  void add(std::int64_t tensor, std::span<T const> gradient, bool last) const {
    auto const& span = expect_gradient(tensor, std::ssize(gradient));
    expect_open();
    auto& added = set_.added[at(tensor)];
    expect(!set_.open || added != set_.complete, op_, [&] {
      return "tensor '" + span.name + "' has had its last gradient in this step, and may be sent " +
             "already; pass last = false for earlier ones, and finish every step";
    });
    s_.order.guarded([&] {
      open();
      if (!gradient.empty() && span.policy != span_policy::frozen)
        add_tensor(span, gradient.data(), added++);
      if (!last) return;
      complete(at(tensor));
      send_complete_buckets();
      make_progress();
    });
  }

  //! Leaves the squared norm and the count of ranks with a non-finite gradient in the state.
  void reduce() const {
    expect_open();
    s_.order.begin(op_, step_part::check);
    open();
    for (std::size_t t = 0; t < set_.added.size(); ++t) {
      if (set_.added[t] != set_.complete) complete(t);
    }
    send_complete_buckets();
    if constexpr (Node::exists) set_.aside.join(op_, ctx_);
    runtime::run(op_, ctx_, begin_sums{state(), ranks()});
    for (auto b = set_.buckets.size(); b > 0; --b) sum(b - 1);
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
    runtime::run(op_, ctx_, decide_step{state(), set_.facts, options().max_norm});
    s_.history.push(op_, ctx_, state(), s_.masks.ring().global(s_.slots.calls()).data());

    bool const overlaps = options().overlap_forward && !runtime::is_capturing(op_, ctx_);
    auto const* groups = s_.arguments.stored().data();
    if (overlaps) {  // set_arguments() may come before the update has run
      runtime::enqueue_copy(op_, ctx_, set_.arguments.data(), groups, set_.arguments.size_bytes());
      groups = set_.arguments.data();
    }
    auto const work = without_scratch(overlaps ? set_.aside.after(op_, ctx_) : ctx_);
    update_buckets(work, weights.data(), groups, overlaps);
    set_.marked = overlaps;
    set_.open = false;
    set_.selects = true;
    s_.order.next = step_part::check;
    report();
  }

  //! Ends the step, unless it has ended. On CUDA it runs on a stream of its own, if `aside`.
  void select(bool aside) const {
    if (!std::exchange(set_.selects, false)) return;
    s_.order.guarded([&] {
      timed const selecting("scape::select", s_.report.milliseconds.select);
      bool const capturing = runtime::is_capturing(op_, ctx_);
      auto work = aside && !capturing ? set_.aside.after(op_, ctx_) : ctx_;
      work.scratch = set_.shared;
      set_.residual.join(op_, work);
      for (auto& b : set_.buckets) take_back_if_skipped(work, b);
      send_next_mask(work);
      if (capturing) {  // a capture must join every stream that it forks
        s_.masks.ring().wait_all(ctx_);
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
  static std::size_t at(std::int64_t i) noexcept { return static_cast<std::size_t>(i); }
  static context_type without_scratch(context_type ctx) noexcept {
    ctx.scratch = {};
    return ctx;
  }
  [[nodiscard]] sparse_optimizer_options const& options() const { return s_.config.options; }
  [[nodiscard]] step_state* state() const noexcept { return s_.arrays.state; }
  [[nodiscard]] int rank() const noexcept { return s_.comm->rank(); }
  [[nodiscard]] int ranks() const noexcept { return s_.comm->size(); }
  [[nodiscard]] rounding_noise noise(int draw, std::int64_t first) const noexcept {
    return {state(), s_.where.part.file_of(rank()), draw, first};
  }
  static constexpr int draw_of_node = -1, draw_of_skip = -2;

  [[nodiscard]] parameter_span const& expect_gradient(std::int64_t tensor,
                                                      std::int64_t length) const {
    auto const& span = expect_tensor(op_, s_.model(), tensor);
    expect(length == span.length || length == 0, op_, [&] {
      return "the gradient of '" + span.name + "' has " + std::to_string(length) +
             " elements, expected " + std::to_string(span.length) + " or none";
    });
    return span;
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
    set_.unsent = set_.buckets.size();
    set_.report = {};
    set_.residual.begin_step(op_, ctx_);
  }

  template <class T>
  void add_tensor(parameter_span const& span, T const* gradient, int draw) const {
    timed const adding("scape::add", set_.report.milliseconds.check);
    if constexpr (Node::exists) {
      auto const sums = node_->gradient() + span.offset;
      if (static_cast<void const*>(gradient) == sums.data) return;
      accumulate(op_, ctx_, gradient, sums, span.length,
                 {.noise = noise(draw, span.offset), .overwrites = draw == 0});
    } else {
      judge(ctx_, gradient, span.length);
      set_.for_each_awaiting(span, [&](std::size_t b) {
        auto const [begin, end] = set_.buckets[b].awaited;
        auto const first = std::max(begin, span.offset);
        accumulate(op_, ctx_, gradient + (first - span.offset),
                   set_.residual.of(op_, ctx_, b) + (first - begin),
                   std::min(end, span.offset + span.length) - first, as_judged(draw, first));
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
  void send_complete_buckets() const {
    while (set_.unsent > 0 && set_.buckets[set_.unsent - 1].missing == 0) send(--set_.unsent);
  }
  //! Decides whether a gradient is dropped or clipped, for as_judged().
  template <class T>
  void judge(context_type const& work, T const* gradient, std::int64_t n) const {
    judge_gradient const verdict{state(), &set_.facts->square, set_.facts, s_.own_norm_bound,
                                 options().skip_nonfinite};
    if (!verdict.skips && verdict.most == 0) return runtime::run(op_, work, verdict);
    std::int64_t const whole[] = {0, n};
    own_norm(op_, work, {whole, n}, nullptr, gradient, state(), verdict);
  }
  [[nodiscard]] addition as_judged(int draw, std::int64_t first) const noexcept {
    return {noise(draw, first), &set_.facts->coefficient, &set_.facts->dropped};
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
      if (!first) set_.buckets[number + 1].exchange->wait(work);
      auto inner = work;
      auto const* const mean = node_->reduce_scatter(op_, inner, number);
      judge(inner, mean, b.layout->size());
      accumulate(op_, work, mean, residual, b.layout->size(),
                 as_judged(draw_of_node, b.model_begin));
    }
    arena memory(b.messages, op_);
    auto const shards = masked(work, number, memory);
    auto& values = b.exchange.emplace(s_.who(op_.operation), *s_.comm, shards, options().format);
    auto const buffers = transfer_buffers::shared(memory, values.sizes());
    values.start_exchange(work, buffers, residual,
                          {.beside = &set_.wire, .all_beside = !Node::exists});
    b.flight = {shards, {}, nullptr, buffers.gathered, memory.rest()};
    set_.residual.retire(op_, work, number);
    change_ages(work, b, 1, nullptr);
  }
  void wait_for_mask() const {
    timed const waiting("scape::mask", set_.report.milliseconds.mask);
    if (!s_.slots.started()) expect_alike({}, 0);  // the sizes of all messages depend on it
    s_.masks.complete(op_, ctx_, s_.slots.calls());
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
  void change_ages(context_type const& work, bucket<C> const& b, int by, bool const* skip) const {
    for (auto const& run : b.trained) {
      runtime::for_each_index(op_, work, run.size(),
                              change_age{s_.arrays.age.data() + run.begin, by}, skip);
    }
  }
  //! Threads and MPI move data only within calls.
  void make_progress() const {
    if constexpr (optimizer_state<C>::on_host &&
                  requires(typename C::handle_type & handle) { handle.ready(ctx_); }) {
      for (auto b = set_.buckets.size(); b > set_.unsent; --b) {
        if (!set_.buckets[b - 1].exchange->ready(without_scratch(ctx_))) return;
      }
    }
  }

  void sum(std::size_t number) const {
    auto& b = set_.buckets[number];
    {
      timed const waiting("scape::reduce_scatter", set_.report.milliseconds.reduce_scatter);
      b.flight.received = b.exchange->finish_exchange(without_scratch(ctx_));
    }
    timed const summing("scape::sum", set_.report.milliseconds.rebuild);
    measure_job const job{state(), options().format, b.flight.received,
                          s_.arrays.age.data() + b.owned_begin,
                          options().max_norm > 0 ? &set_.squares[number] : nullptr};
    arena scratch(b.flight.scratch, op_);
    b.flight.sums = sum_and_measure(op_, ctx_, b.flight.shards.only(rank()), job, scratch);
  }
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

  SCAPE_COLD void expect_alike(std::span<group_arguments const> groups,
                               std::uint64_t weights_hash) const {
    auto own = start_record_of(op_, s_.model(), s_.config, groups, s_.slots.calls(),
                               s_.loaded.masks_hash, weights_hash);
    auto const memory = std::as_writable_bytes(s_.arrays.exchanged);
    expect_same_start(s_.who(op_.operation), ctx_, *s_.comm, own, memory);
    if constexpr (Node::exists) node_->expect_alike(op_, ctx_, own);
  }
  //! In the first step, and the first after a load.
  template <class Weights>
  SCAPE_COLD void start_with(Weights const& weights) const {
    expect_alike(s_.arguments.staged(), hash_of_weights(op_, ctx_, s_, weights));
    if (!std::exchange(s_.loaded.whole_master_weights, false)) return;
    for (auto const& b : set_.buckets) {
      subtract_model_weights<context_type>(
          op_, s_.arrays.rest.subspan(at(b.owned_begin), at(b.layout->shard_size(rank()))),
          runs_of(weights) + (b.model_begin + b.layout->begin(rank())));
    }
  }

  //! One bucket's changes travel while the next is updated and the one before is applied.
  template <class Weights>
  void update_buckets(context_type const& work, Weights const& weights,
                      group_arguments const* groups, bool marks) const {
    auto const count = set_.buckets.size();
    for (std::size_t b = 0; b <= count; ++b) {
      if (b < count) rebuild(work, set_.buckets[b], weights, groups);
      timed const gathering("scape::all_gather", set_.report.milliseconds.all_gather);
      auto const start = [&] {
        if (b == count || ranks() == 1) return;
        auto& next = set_.buckets[b];
        next.exchange->start_gather(set_.wire.after(op_, work), next.flight.gathered);
      };
      if (b > 0) {
        auto& done = set_.buckets[b - 1];
        auto const messages = done.exchange->finish_gather(work);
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
               group_arguments const* groups) const {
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
    encoded_values const values{step.received, options().format,
                                b.exchange->own_block(step.gathered).data(), step.sums};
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
  void report() const {
    auto& r = s_.report = set_.report;
    r.step = s_.slots.calls();
    std::int64_t sent = 0;
    for (auto& b : set_.buckets) {
      sent += b.plan.total();
      report_traffic(r, b.exchange->sizes());
      b.exchange.reset();
    }
    r.bytes.control = std::int64_t{sizeof(step_terms)} * (ranks() - 1);
    report_density(r, sent, s_.layout.size());
  }

  //! The step does not count, and the owner keeps the sums that it has received in its residual.
  //! Where every step sends everything they are dropped, as in dense training.
  void take_back_if_skipped(context_type const& work, bucket<C> const& b) const {
    auto const* const taken = &set_.facts->taken;
    change_ages(work, b, -1, taken);
    if (!s_.lossy) return;
    auto const shard = b.flight.shards.only(rank()).unless(taken);
    auto* const sums = set_.skipped_sums.data();
    reduce_messages(op_, work, shard, options().format, b.flight.received, sums);
    auto const first = b.layout->begin(rank());
    (s_.arrays.residual + (b.begin + first)).visit([&]<class T>(T* own) {
      for_each_selected(op_, work, shard,
                        add_selected<T>{sums, own, noise(draw_of_skip, b.model_begin + first)});
    });
  }

  void send_next_mask(context_type const& work) const {
    auto const call = s_.slots.calls() + options().lag;
    auto& all = set_.travelling;
    std::ranges::fill(all.counts, 0);
    all.whole_blocks = true;
    for (std::size_t number = 0; auto& b : set_.buckets) {
      b.densities.plan(call, b.next_plan);
      for (std::size_t p = 0; p < all.counts.size(); ++p) all.counts[p] += b.next_plan.counts[p];
      all.whole_blocks = all.whole_blocks && b.next_plan.whole_blocks;
      select_bucket(work, number++, call);
    }
    s_.masks.ring().start(work, *s_.comm, call, all);
  }
  void select_bucket(context_type const& work, std::size_t number, std::int64_t call) const {
    auto const& b = set_.buckets[number];
    auto const words = mask_words(b.layout->shard_size(rank()));
    auto const bits_of = [&](std::int64_t step) {
      return s_.masks.ring().local(step).data() + set_.first_word(number, rank());
    };
    arena scratch(work.scratch, op_);
    auto const selected = scratch.take<mask_word>(b.layout->words_per_shard());
    topk_options topk{.hints = b.hints, .nan = options().nan};
    if (options().lag > 1) {  // not what the masks under way have
      auto const pending = scratch.take<mask_word>(std::ssize(selected));
      for (auto step = call - options().lag + 1; step < call; ++step) {
        runtime::for_each_index(op_, work, words,
                                add_bits{bits_of(step), pending.data(), topk.exclude.empty()});
        topk.exclude = pending;
      }
    }
    auto const own = s_.arrays.owned(b.owned_begin);
    (s_.arrays.residual + (b.begin + b.layout->begin(rank()))).visit([&]<class T>(T* unsent) {
      coordinate_score<Rule, kept<T>> const score{&state()->scalars, own.m, own.age, {unsent}};
      partitioned_topk_mask(with_scratch(work, scratch), *b.layout, b.next_plan, rank(), score,
                            selected, topk);
    });
    runtime::enqueue_copy(op_, work, bits_of(call), selected.data(), at(words) * sizeof(mask_word));
  }

  caller op_;
  optimizer_state<C>& s_;
  bucket_set<C>& set_;
  context_type const& ctx_;
  Node* node_;
};

}  // namespace scape::detail
