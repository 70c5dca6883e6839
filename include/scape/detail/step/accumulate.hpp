// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The only place where a gradient is added to the error-feedback residual. gradient_adder adds
//! single tensors in a separate pass, and so a whole gradient that is damped or has updates. Any
//! other is added by the pass that packs the messages, which saves one pass over memory.

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <span>
#include <utility>

#include <scape/detail/base/phase.hpp>
#include <scape/detail/host/accumulate.hpp>
#include <scape/detail/host/norm.hpp>
#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

//! Returns the input for a packing pass that also adds `gradient` to the residual. In a hierarchy,
//! `gradient` is the node's mean. The pass adds nothing if add_by_tensor() has already added
//! the gradient.
template <communicator C, class Gradient>
[[nodiscard]] error_feedback<Gradient, grow_older> add_while_packing(optimizer_state<C> const& s,
                                                                     Gradient gradient,
                                                                     bool only_messages) {
  return {.gradient = gradient,
          .residual = s.arrays.float_residual(),
          .coefficient = 0,
          .stored_coefficient = s.adds_by_tensor() ? nullptr : &s.arrays.state->coefficient,
          .visit_own = {s.arrays.age.data(), counted_silence(s.config.bounds_staleness)},
          .clips_outliers = true,
          .only_messages = only_messages};
}

//! Batches gradients, so that one kernel computes the norms of many tensors and another adds them.
//! One adder adds either to the residual or to a node's gradient sums, and the destinations must
//! not overlap until flush(). On the host a batch is a single gradient, so that its second read may
//! hit the cache. If `Judges` is true, each gradient is clipped or dropped according to its own
//! norm. Otherwise only add_judged() may be used.
template <communicator C, class T, bool Judges = true>
class gradient_adder {
  using context_type = typename C::context_type;

 public:
  gradient_adder(caller op, context_type const& ctx, optimizer_state<C>& s) noexcept
      : op_(op), ctx_(ctx), s_(&s) {}

  //! Adds the gradient of one whole tensor: to the residual in a flat job, and to the node's
  //! gradient sums in a hierarchy. Ignores empty gradients and frozen tensors.
  template <class Topology>
  void add_tensor(Topology& topology, std::size_t tensor, std::span<T const> gradient) {
    auto const& span = topology.model(*s_).spans()[tensor];
    if (gradient.empty() || span.policy == span_policy::frozen) return;
    auto const draw = s_->intake->added[tensor]++;
    if constexpr (Topology::is_flat) {
      micro_batches_ = std::max(micro_batches_, draw + 1);
      add_to_residual(gradient, span.offset, draw);
    } else {
      topology.add(*this, tensor, gradient, draw);
    }
  }
  //! Adds `gradient` to the residual, starting at element `first`. Depending on its norm, the
  //! gradient is clipped or dropped. `draw` seeds the stochastic rounding: see rounding_noise.
  void add_to_residual(std::span<T const> gradient, std::int64_t first, int draw) {
    while (!gradient.empty()) {
      auto const [input, length] = leading_run({first, first + std::ssize(gradient)});
      add_with_verdict(gradient.first(at(length)), first, draw, input);
      gradient = gradient.subspan(at(length));
      first += length;
    }
  }
  //! Adds one tensor's gradient to the residual, using the clip factor and the skip decision that
  //! were already computed for the whole gradient. Only for an optimizer without buckets.
  void add_judged(std::span<T const> gradient, std::int64_t first, span_input input) {
    verdict_count_ = measured_ = 1 + static_cast<std::size_t>(input);
    add_range(gradient.data(), first, {first, first + std::ssize(gradient)},
              s_->arrays.residual + first, 0, 0);
    observe(gradient, first);
  }

  //! Queues the addition of `terms` to `sums`, without damping. `first` is the index of the first
  //! term in the model, and seeds the stochastic rounding.
  void add(std::span<T const> terms, residual_pointer sums, int draw, std::int64_t first,
           bool overwrites = false) {
    if (addition_count_ == capacity) enqueue();
    to_float_ = sums.is_float;
    additions_[addition_count_++] = {terms.data(),
                                     sums.data,
                                     std::ssize(terms),
                                     static_cast<std::uint32_t>(first),
                                     draw,
                                     static_cast<std::uint16_t>(verdict_count_ - 1),
                                     overwrites};
  }
  void flush() {
    enqueue();
    verdict_count_ = measured_ = 0;
  }

 private:
  static constexpr std::size_t capacity = uses_device_memory<context_type> ? batch_tensors : 1;

  //! Returns the input of the first element of `range`, and how many elements in a row have it. A
  //! node's mean may cover several tensors.
  [[nodiscard]] std::pair<span_input, std::int64_t> leading_run(index_range range) const noexcept {
    if (!s_->layout.has_updates()) return {span_input::gradient, range.size()};
    auto const spans = s_->layout.spans();
    auto next = std::ranges::partition_point(
        spans, [&](auto const& span) { return span.offset + span.length <= range.begin; });
    auto const input = next->input;
    while (next != spans.end() && next->offset < range.end && next->input == input) ++next;
    return {input,
            std::min(next == spans.end() ? range.end : next->offset, range.end) - range.begin};
  }
  //! Queues the norm of `gradient`, which has one kind of input, and its addition to the residual.
  void add_with_verdict(std::span<T const> gradient, std::int64_t first, int draw,
                        span_input input) {
    if (verdict_count_ == capacity) flush();
    inputs_[verdict_count_] = input;
    gradients_[verdict_count_++] = s_->needs_own_norm() ? gradient : gradient.first(0);
    auto const last = first + std::ssize(gradient);
    for (auto b = s_->bucket_of(last - 1) + 1; b-- > 0;) {
      auto const& into = s_->buckets[b];
      if (into.end() <= first) break;
      auto const begin = std::max(into.begin, first), skipped = begin - into.begin;
      add_range(gradient.data(), first, {begin, std::min(into.end(), last)},
                s_->intake->residual.of(op_, ctx_, b) + skipped, draw,
                into.model_begin - into.begin);
    }
    observe(gradient, first);
  }
  //! Adds the gradient's elements in `range` to `sums`, and damps those that belong to matrices.
  //! `range` indexes the optimizer's vector, in which `gradient` starts at element `first`. Adding
  //! `shift` to such an index gives the index in the model.
  void add_range(T const* gradient, std::int64_t first, index_range range, residual_pointer sums,
                 int draw, std::int64_t shift) {
    auto next = range.begin;
    auto const add_until = [&](std::int64_t end) {
      if (next >= end) return;
      add({gradient + (next - first), at(end - next)}, sums + (next - range.begin), draw,
          next + shift);
    };
    for (auto const& m : matrices_in(range)) {
      add_until(m.begin);
      next = std::min(m.end(), range.end);
      index_range const rows{m.rows_ended(range.begin), m.rows_begun(range.end)};
      auto const origin = m.begin + rows.begin * m.columns;
      auto job = s_->damping->rows_of(m, gradient + (m.begin - first), rows);
      job.projections = observes(m) ? s_->damping->observed_from(m, rows.begin) : nullptr;
      job.out = sums.data;
      job.window = {range.begin - origin, range.end - origin};
      job.first = static_cast<std::uint32_t>(origin + shift);
      job.draw = draw;
      to_float_ = sums.is_float;
      push(damped_, job);
    }
    add_until(range.end);
  }
  [[nodiscard]] bool observes(damped_matrix const& m) const noexcept {
    return s_->damping->observes(m, s_->slots.calls());
  }
  //! Queues the gradient's contribution to the sketches from which this rank estimates damping
  //! bases. Call it after add_range(), whose projections onto the bases it reuses.
  void observe(std::span<T const> gradient, std::int64_t first) {
    for (auto const& m : matrices_in({first, first + std::ssize(gradient)})) {
      if (observes(m))
        push(observed_, s_->damping->observation_of(m, gradient.data() + (m.begin - first)));
    }
  }
  [[nodiscard]] std::span<damped_matrix const> matrices_in(index_range range) const noexcept {
    return s_->damping ? s_->damping->plan().touching(range) : std::span<damped_matrix const>();
  }
  void push(row_jobs<context_type, T>& jobs, row_job<T> job) {
    if (jobs.full()) enqueue();
    job.verdict = static_cast<int>(verdict_count_) - 1;
    jobs.add(job);
  }

  //! Launches the queued work. It keeps the decisions to clip or drop, because more parts of the
  //! last gradient may follow.
  SCAPE_NOINLINE void enqueue() {
    if (addition_count_ == 0 && damped_.empty() && observed_.empty()) return;
    phase<context_type> const adding("scape::add");
    accumulation how{s_->trainer_state(), s_->noise_rank(), s_->arrays.state->verdicts, to_float_};
    if constexpr (Judges) how.verdicts = judge();
    std::span<addition<T> const> const all(additions_.data(), std::exchange(addition_count_, 0));
    accumulate(op_, ctx_, all, how);
    damped_.damp(op_, ctx_, {row_mode::add, how});
    observed_.sketch(op_, ctx_, {.how = how});
  }
  gradient_verdict const* judge() {
    auto* const scalars = s_->intake->scalars;
    if (auto const first = std::exchange(measured_, verdict_count_); first < verdict_count_) {
      std::span<std::span<T const> const> const all(gradients_.data(), verdict_count_);
      clip_or_drop then{s_->trainer_state(),          scalars,
                        scalars->verdicts + first,    s_->own_norm_bound,
                        s_->options().skip_nonfinite, micro_batches_};
      std::copy_n(inputs_.begin() + first, verdict_count_ - first, then.inputs);
      own_norms(op_, ctx_, all.subspan(first), scalars->norms, then);
    }
    return verdict_count_ == 0 ? nullptr : scalars->verdicts;
  }

  caller op_;
  context_type ctx_;
  optimizer_state<C>* s_;
  std::array<std::span<T const>, capacity> gradients_ = {};
  std::array<span_input, capacity> inputs_ = {};
  std::array<addition<T>, capacity> additions_ = {};
  row_jobs<context_type, T> damped_, observed_;
  std::size_t verdict_count_ = 0, measured_ = 0, addition_count_ = 0;
  int micro_batches_ = 1;
  bool to_float_ = true;
};

//! Adds a whole gradient to the residual, and damps it. `gradient` is the host's view, as returned
//! by runs_of(). begin_step must have run, since it computes the gradient's coefficient.
template <communicator C, class Gradient>
SCAPE_NOINLINE void add_by_tensor(caller op, typename C::context_type const& ctx,
                                  optimizer_state<C>& s, Gradient const& gradient) {
  gradient_adder<C, pointee<Gradient>, false> adder(op, ctx, s);
  for (auto const& span : s.layout.spans()) {
    if (span.policy == span_policy::frozen || span.length == 0) continue;
    auto const tensor = window_at(gradient, span.offset, span.length);
    if (is_contiguous(tensor))
      adder.add_judged({address_of(tensor), at(span.length)}, span.offset, span.input);
  }
  adder.flush();
}

}  // namespace scape::detail
