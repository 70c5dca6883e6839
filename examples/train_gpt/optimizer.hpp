// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! An optimizer whose rule is chosen at run time, so that the training loop is compiled once.

#include <cstdint>
#include <istream>
#include <optional>
#include <scape/checkpoint.hpp>
#include <scape/context/host.hpp>
#include <scape/layout.hpp>
#include <scape/optim/options.hpp>
#include <scape/workspace.hpp>
#include <span>

namespace train_gpt {

//! Weights and gradients are in host memory. See scape::sparse_optimizer and
//! scape::checkpoint_directory for what the members do and throw.
class rank_optimizer {
 public:
  virtual ~rank_optimizer() = default;

  virtual scape::step_report step(std::span<float> weights, std::span<float const> gradient,
                                  scape::group_arguments const& arguments) = 0;
  [[nodiscard]] virtual std::int64_t calls() const = 0;
  virtual void save(scape::checkpoint_directory& to, std::span<float const> weights) = 0;
  virtual std::optional<scape::loaded_checkpoint> load(scape::checkpoint_directory& from,
                                                       std::span<float> weights) = 0;
  virtual void load(std::span<std::istream* const> files) = 0;
};

//! A scape::sparse_optimizer on the host, with its memory. `comm` must outlive it.
template <class Optimizer>
class host_optimizer final : public rank_optimizer {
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
  [[nodiscard]] std::int64_t calls() const override { return optimizer_.calls(); }
  void save(scape::checkpoint_directory& to, std::span<float const> weights) override {
    to.save(ctx_, optimizer_, weights);
  }
  std::optional<scape::loaded_checkpoint> load(scape::checkpoint_directory& from,
                                               std::span<float> weights) override {
    return from.load(ctx_, optimizer_, weights);
  }
  void load(std::span<std::istream* const> files) override { optimizer_.load(ctx_, files); }

 private:
  scape::host_buffer storage_, scratch_;
  scape::host_context ctx_;
  Optimizer optimizer_;
};

}  // namespace train_gpt
