// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Collects gradients, so that one kernel takes the norms of many and another adds them.

#include <array>
#include <cstddef>
#include <cstdint>
#include <span>
#include <utility>

#include <scape/detail/base/phase.hpp>
#include <scape/detail/buckets/step_context.hpp>
#include <scape/detail/host/accumulate.hpp>
#include <scape/detail/host/norm.hpp>

namespace scape::detail {

//! A gradient is judge() and then an add() for each of its parts. Until flush(), the sums of all
//! add() must be disjoint. On the host a batch is one gradient, whose second read may hit the
//! cache.
template <communicator C, class T>
class gradient_adder : step_context<C> {
  using base = step_context<C>;
  using context_type = typename base::context_type;
  using base::op_;
  using base::s_;
  using base::set_;
  using base::state;

 public:
  //! Without `judges`, there is no judge() and gradients are added as they are.
  gradient_adder(base const& step, context_type const& work, bool judges,
                 double& milliseconds) noexcept
      : base(step),
        work_(work),
        verdicts_(judges ? set_.facts->verdicts : nullptr),
        milliseconds_(&milliseconds) {}

  //! The gradient is dropped or clipped by its norm.
  void judge(std::span<T const> gradient) {
    if (verdict_count_ == capacity) flush();
    gradients_[verdict_count_++] = needs_norm() ? gradient : gradient.first(0);
  }
  //! `first`: the model's element at which the terms begin.
  void add(std::span<T const> terms, residual_pointer sums, int draw, std::int64_t first,
           bool overwrites = false) {
    if (addition_count_ == capacity) enqueue();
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
    verdict_count_ = judged_ = 0;
  }

 private:
  static constexpr std::size_t capacity = uses_device_memory<context_type> ? batch_tensors : 1;

  [[nodiscard]] bool needs_norm() const {
    return base::options().skip_nonfinite || s_.own_norm_bound != 0;
  }
  //! Keeps the verdicts, for the further parts of the last gradient.
  void enqueue() {
    if (addition_count_ == 0) return;
    phase<context_type> const adding("scape::add", *milliseconds_);
    if (auto const first = std::exchange(judged_, verdict_count_); first < verdict_count_) {
      std::span<std::span<T const> const> const all(gradients_.data(), verdict_count_);
      own_norms(op_, work_, all.subspan(first), set_.facts->norms,
                judge_gradient{state(), set_.facts, set_.facts->verdicts + first, s_.own_norm_bound,
                               base::options().skip_nonfinite});
    }
    std::span<addition<T> const> const all(additions_.data(), std::exchange(addition_count_, 0));
    accumulate(op_, work_, all,
               accumulation{state(), base::noise_rank(), verdicts_, s_.arrays.residual.is_float});
  }

  context_type work_;
  gradient_verdict const* verdicts_;
  double* milliseconds_;
  std::array<std::span<T const>, capacity> gradients_ = {};
  std::array<addition<T>, capacity> additions_ = {};
  std::size_t verdict_count_ = 0, judged_ = 0, addition_count_ = 0;
};

}  // namespace scape::detail
