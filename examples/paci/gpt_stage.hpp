// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A stage of the GPT, with the AdamW of scape that its data-parallel replicas step together.

#include <sys/prctl.h>

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <scape/context/host.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/sparse_optimizer.hpp>
#include <scape/workspace.hpp>
#include <span>
#include <thread>
#include <vector>

#include "support/corpus.hpp"
#include "support/gpt.hpp"

namespace paci {

struct training {
  support::gpt_shape shape{.layers = 6, .width = 32, .heads = 4, .context = 16, .tied = false};
  std::int64_t batch = 16;  //!< sequences per optimizer step and replica, in every schedule
  std::int64_t steps = 3000;
  double lr = 1.5e-3;
  double density = 1;  //!< 1: dense, in float32
  double clip = 1;     //!< of the norm of a stage's gradient; 0: none
  //! Minimum times of a stage's passes per sequence. It sleeps for what is left of them, so that a
  //! few cores can simulate many stages.
  double forward_ms = 0.2, backward_ms = 0.4;
  std::uint64_t seed = 1;
  double warmup = 0.08;                                  //!< share of the steps
  double beta1 = 0.9, beta2 = 0.99, weight_decay = 0.1;  //!< of AdamW
};

//! The model of run_stage(). Replica `replicas.rank()` learns from sequences of its own, which are
//! the same in every schedule.
template <class Comm>
class gpt_stage {
 public:
  gpt_stage(training const& t, support::corpus const& text, int stages, int stage,
            std::int64_t window, Comm& replicas)
      : t_(t),
        text_(text),
        replica_(replicas.rank()),
        window_(window),
        layers_{(t.shape.layers + 2) * stage / stages, (t.shape.layers + 2) * (stage + 1) / stages},
        range_(parameters_of(t.shape, layers_)),
        model_(t.shape, t.batch / window, layers_, stages - stage),
        window_batch_(t.batch, t.shape.context),
        batches_(static_cast<std::size_t>(stages - stage), {t.batch / window, t.shape.context}),
        layout_(layout_of(t.shape, range_, replicas.size())),
        storage_(optimizer::storage_bytes(layout_, options())),
        scratch_(optimizer::scratch_bytes(layout_, options())),
        context_{scratch_.bytes()},
        optimizer_(replicas, layout_, options(), storage_.bytes()) {
    auto const initial = support::initial_parameters(t.shape, t.seed);
    weights_.assign(initial.begin() + range_.begin, initial.begin() + range_.end);
    gradient_.resize(weights_.size());
    sum_.resize(weights_.size());
    prctl(PR_SET_TIMERSLACK, 1);  // nanoseconds that a sleep may be too long
  }

  [[nodiscard]] std::int64_t stream_size() const {
    return t_.batch / window_ * t_.shape.context * t_.shape.width;
  }
  double forward(std::int64_t micro_batch, std::size_t slot, std::span<float const> in,
                 std::span<float> out) {
    auto const end = end_of_pass(t_.forward_ms);
    auto& b = batches_[slot];
    support::sample(window_batch_, text_.training, t_.seed, micro_batch / window_, replica_);
    auto const part = std::ssize(b.inputs) * (micro_batch % window_);
    std::copy_n(window_batch_.inputs.begin() + part, b.inputs.size(), b.inputs.begin());
    std::copy_n(window_batch_.targets.begin() + part, b.targets.size(), b.targets.begin());
    double const loss{model_.forward(weights_, b, in, out, slot)};
    std::this_thread::sleep_until(end);
    return loss;
  }
  void backward(std::int64_t micro_batch, std::size_t slot, std::span<float const> out_gradient,
                std::span<float> in_gradient) {
    auto const end = end_of_pass(t_.backward_ms);
    bool const first = micro_batch % window_ == 0;
    model_.backward(weights_, batches_[slot], first ? sum_ : gradient_, out_gradient, in_gradient,
                    slot);
    for (std::size_t i = 0; i < sum_.size() && !first; ++i) sum_[i] += gradient_[i];
    std::this_thread::sleep_until(end);
  }
  //! An Inf or a NaN in one replica's window makes all of them skip the step.
  bool step() {
    auto const lr = support::learning_rate(t_.lr, t_.warmup, step_++, t_.steps);
    return !optimizer_
                .step(context_, std::span(weights_), std::span(sum_),
                      {.lr = static_cast<float>(lr),
                       .weight_decay = static_cast<float>(t_.weight_decay),
                       .gradient_divisor = static_cast<float>(window_)})
                .skipped;
  }
  [[nodiscard]] support::floats const& weights() const noexcept { return weights_; }

 private:
  using optimizer = scape::sparse_optimizer<scape::adamw, Comm>;

  // When a pass that starts now ends, if it takes so long per sequence.
  [[nodiscard]] auto end_of_pass(double ms) const {
    std::chrono::duration<double, std::milli> const length(ms * static_cast<double>(t_.batch) /
                                                           static_cast<double>(window_));
    return std::chrono::steady_clock::now() + length;
  }

  [[nodiscard]] scape::sparse_optimizer_options options() const {
    return {.density = t_.density,
            .ramp_steps = t_.density < 1 ? t_.steps / 4 : 0,
            .beta1 = static_cast<float>(t_.beta1),
            .beta2 = static_cast<float>(t_.beta2),
            .max_norm = static_cast<float>(t_.clip),
            .format = t_.density < 1 ? scape::wire::float4 : scape::wire::float32};
  }

  training t_;
  support::corpus const& text_;
  int replica_;
  std::int64_t window_, step_ = 0;
  support::layer_range layers_;
  support::parameter_range range_;
  support::gpt<float> model_;
  support::batch window_batch_;
  std::vector<support::batch> batches_;  // by slot
  support::floats weights_, gradient_, sum_;
  scape::layout layout_;
  scape::host_buffer storage_, scratch_;
  scape::host_context context_;
  optimizer optimizer_;
};

}  // namespace paci
