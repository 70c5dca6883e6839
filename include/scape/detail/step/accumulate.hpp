// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The only place where a gradient enters the residual. Single tensors take a pass of their own, in
//! gradient_adder. A whole gradient is added by the pass that packs, which saves a pass.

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

//! The source with which a transfer adds a whole gradient, or in a hierarchy the node's mean.
template <communicator C, class Gradient>
[[nodiscard]] error_feedback<Gradient, grow_older> add_while_packing(optimizer_state<C> const& s,
                                                                     Gradient gradient,
                                                                     bool only_messages) {
  return {.gradient = gradient,
          .residual = s.arrays.float_residual(),
          .coefficient = 0,
          .stored_coefficient = &s.arrays.state->coefficient,
          .visit_own = {s.arrays.age.data(), counted_silence(s.config.bounds_staleness)},
          .clips_outliers = true,
          .only_messages = only_messages};
}

//! Collects gradients, so that one kernel takes the norms of many and another adds them.
//! Until flush(), the sums of all additions must be disjoint. An adder either adds to the residual
//! or to a node's sums. On the host a batch is one gradient, whose second read may hit the cache.
template <communicator C, class T>
class gradient_adder {
  using context_type = typename C::context_type;

 public:
  gradient_adder(caller op, context_type const& ctx, optimizer_state<C>& s,
                 double& milliseconds) noexcept
      : op_(op), ctx_(ctx), s_(&s), milliseconds_(&milliseconds) {}

  //! Takes a tensor's gradient as the trainer has made it, before buckets or node parts cut it.
  template <class Topology>
  void add_tensor(Topology& topology, std::size_t tensor, std::span<T const> gradient) {
    auto const& span = topology.model(*s_).spans()[tensor];
    if (gradient.empty() || span.policy == span_policy::frozen) return;
    auto const draw = s_->intake->added[tensor]++;
    if constexpr (Topology::is_flat) {
      add_to_residual(gradient, span.offset, draw);
    } else {
      topology.add(*this, tensor, gradient, draw);
    }
  }
  //! Drops or clips `gradient` by its norm, and adds it from element `first` of the residual on.
  //! For `draw` see rounding_noise.
  void add_to_residual(std::span<T const> gradient, std::int64_t first, int draw) {
    if (gradient.empty()) return;
    if (verdict_count_ == capacity) flush();
    gradients_[verdict_count_++] = s_->needs_own_norm() ? gradient : gradient.first(0);
    auto const last = first + std::ssize(gradient);
    for (auto b = s_->bucket_of(last - 1) + 1; b-- > 0;) {
      auto const& into = s_->buckets[b];
      if (into.end() <= first) break;
      auto const begin = std::max(into.begin, first), skipped = begin - into.begin;
      add(gradient.subspan(at(begin - first), at(std::min(into.end(), last) - begin)),
          s_->intake->residual.of(op_, ctx_, b) + skipped, draw, into.model_begin + skipped);
    }
  }
  //! Adds `terms` as they are. `first`: the model's element at which they begin.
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

  //! Keeps the verdicts, for the further parts of the last gradient.
  void enqueue() {
    if (addition_count_ == 0) return;
    phase<context_type> const adding("scape::add", *milliseconds_);
    auto* const scalars = s_->intake->scalars;
    if (auto const first = std::exchange(measured_, verdict_count_); first < verdict_count_) {
      std::span<std::span<T const> const> const all(gradients_.data(), verdict_count_);
      own_norms(op_, ctx_, all.subspan(first), scalars->norms,
                clip_or_drop{s_->trainer_state(), scalars, scalars->verdicts + first,
                             s_->own_norm_bound, s_->options().skip_nonfinite});
    }
    std::span<addition<T> const> const all(additions_.data(), std::exchange(addition_count_, 0));
    accumulate(op_, ctx_, all,
               accumulation{s_->trainer_state(), s_->noise_rank(),
                            verdict_count_ == 0 ? nullptr : scalars->verdicts, to_float_});
  }

  caller op_;
  context_type ctx_;
  optimizer_state<C>* s_;
  double* milliseconds_;
  std::array<std::span<T const>, capacity> gradients_ = {};
  std::array<addition<T>, capacity> additions_ = {};
  std::size_t verdict_count_ = 0, measured_ = 0, addition_count_ = 0;
  bool to_float_ = true;
};

}  // namespace scape::detail
