// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! An optimizer whose rule is chosen at run time, so that the training loop is compiled once.

#include <cstddef>
#include <cstdint>
#include <istream>
#include <optional>
#include <scape/checkpoint.hpp>
#include <scape/comm/threads.hpp>
#include <scape/context/host.hpp>
#include <scape/layout.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/options.hpp>
#include <scape/optim/sparse_optimizer.hpp>
#include <scape/workspace.hpp>
#include <span>
#include <stdexcept>

namespace train_gpt {

//! Weights and gradients are in host memory. See scape::sparse_optimizer and
//! scape::checkpoint_directory for what the members do and throw.
class rank_optimizer {
 public:
  virtual ~rank_optimizer() = default;

  virtual scape::step_report step(std::span<float> weights, std::span<float const> gradient,
                                  scape::group_arguments const& arguments) = 0;
  //! With buckets, in place of step(): begin_step(), add_gradients() for each micro-batch, and
  //! finish_step().
  virtual void begin_step(scape::step_arguments const& /*arguments*/) { no_buckets(); }
  virtual void add_gradients(std::span<float const> /*gradient*/, bool /*last*/) { no_buckets(); }
  virtual scape::step_report finish_step(std::span<float> /*weights*/) { no_buckets(); }
  //! Only with a delay.
  virtual scape::step_report deliver(std::span<float> weights) = 0;

  [[nodiscard]] virtual std::int64_t calls() const = 0;
  virtual void save(scape::checkpoint_directory& to, std::span<float const> weights) = 0;
  virtual std::optional<scape::loaded_checkpoint> load(scape::checkpoint_directory& from,
                                                       std::span<float> weights) = 0;
  virtual void load(std::span<std::istream* const> files) = 0;

 protected:
  [[noreturn]] static void no_buckets() { throw std::logic_error("this optimizer has no buckets"); }
};

//! A scape::sparse_optimizer on the host, with its memory. `comm` must outlive it.
template <class Optimizer>
class host_optimizer : public rank_optimizer {
 public:
  template <class Comm>
  host_optimizer(Comm& comm, scape::layout const& layout,
                 scape::sparse_optimizer_options const& options)
      : storage_(Optimizer::storage_bytes(layout, options)),
        scratch_(Optimizer::scratch_bytes(layout, options)),
        ctx_{scratch_.bytes()},
        optimizer_(comm, layout, options, storage_.bytes()) {}

  scape::step_report step(std::span<float> weights, std::span<float const> gradient,
                          scape::group_arguments const& arguments) override {
    return optimizer_.step(ctx_, weights, gradient, {.groups = {&arguments, 1}});
  }
  scape::step_report deliver(std::span<float> weights) override {
    return optimizer_.deliver(ctx_, weights);
  }
  [[nodiscard]] std::int64_t calls() const override { return optimizer_.calls(); }
  // The compiler would instantiate these three for inlining, in spite of `extern template`.
  [[gnu::noinline]] void save(scape::checkpoint_directory& to,
                              std::span<float const> weights) override {
    to.save(ctx_, optimizer_, weights);
  }
  [[gnu::noinline]] std::optional<scape::loaded_checkpoint> load(
      scape::checkpoint_directory& from, std::span<float> weights) override {
    return from.load(ctx_, optimizer_, weights);
  }
  [[gnu::noinline]] void load(std::span<std::istream* const> files) override {
    optimizer_.load(ctx_, files);
  }

 protected:
  scape::host_buffer storage_, scratch_;
  scape::host_context ctx_;
  Optimizer optimizer_;
};

//! The demo's optimizer. checkpoints.cpp compiles its saves and loads.
using demo_optimizer =
    host_optimizer<scape::sparse_optimizer<scape::adamw, scape::thread_communicator>>;
extern template void demo_optimizer::save(scape::checkpoint_directory&, std::span<float const>);
extern template std::optional<scape::loaded_checkpoint> demo_optimizer::load(
    scape::checkpoint_directory&, std::span<float>);
extern template void demo_optimizer::load(std::span<std::istream* const>);

//! One with options.buckets.
template <class Optimizer>
class bucket_optimizer final : public host_optimizer<Optimizer> {
 public:
  using host_optimizer<Optimizer>::host_optimizer;

  void begin_step(scape::step_arguments const& arguments) override {
    this->optimizer_.set_arguments(this->ctx_, arguments);
  }
  // In the order of a backward pass. A trainer with hooks would add each tensor once it is ready.
  void add_gradients(std::span<float const> gradient, bool last) override {
    auto const tensors = this->optimizer_.parameters().spans();
    for (auto i = tensors.size(); i-- > 0;) {
      auto const tensor = gradient.subspan(static_cast<std::size_t>(tensors[i].offset),
                                           static_cast<std::size_t>(tensors[i].length));
      this->optimizer_.add_gradient(this->ctx_, static_cast<std::int64_t>(i), tensor, last);
    }
  }
  scape::step_report finish_step(std::span<float> weights) override {
    return this->optimizer_.finish_step(this->ctx_, weights);
  }
};

}  // namespace train_gpt
