// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The optimizer behind the C interface. Its virtual functions hide the type of the weights and
//! the kind of communicator, which a C program chooses at run time.

#include <array>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <type_traits>
#include <utility>
#include <vector>

#include <scape/checkpoint.hpp>
#include <scape/detail/step/adamw_start.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/hierarchical_optimizer.hpp>
#include <scape/optim/make_optimizer.hpp>

namespace scape::detail::c {

//! The model and the settings, in the terms of the C++ library.
struct description {
  static constexpr int decayed_group = 0, undecayed_group = 1;

  sparse_optimizer_options options;
  float weight_decay = 0;
  float gradient_divisor = 1;
  int block_length = 1;
  std::int64_t adamw_steps = 0;  //!< Above 0, the optimizer starts from `moments`.
  bool restarts_after_failure = false;
  bool has_default_warm_up = false;  //!< See binding_choices.
  checkpoint_disk disk = checkpoint_disk::shared;

  //! It holds what options.densities points to.
  std::shared_ptr<std::vector<double> const> densities = {};

  // These three have one entry per span.
  std::vector<parameter_span> spans = {};
  std::vector<void*> weights = {};
  std::vector<adamw_moments> moments = {};

  [[nodiscard]] std::int64_t size() const noexcept {
    return spans.empty() ? 0 : spans.back().offset + spans.back().length;
  }
  //! Appends a span and sets its offset. Offsets only number the elements, so they need not match
  //! the trainer's arrays.
  void append(parameter_span span, void* its_weights, adamw_moments const& its_moments = {}) {
    span.offset = size();
    spans.push_back(std::move(span));
    weights.push_back(its_weights);
    moments.push_back(its_moments);
  }
};

//! The members behave as those of owning_optimizer and checkpoint_directory.
class rank_optimizer {
 public:
  virtual ~rank_optimizer() = default;

  //! `gradient` has the span's length and the weights' type. Null stands for zeros.
  virtual void add_gradient(std::size_t span, void const* gradient, bool last) = 0;
  virtual void set_shares(std::span<double const> shares) = 0;
  [[nodiscard]] virtual std::optional<micro_batch> next_micro_batch(std::int64_t total) = 0;
  virtual void finish_step(float learning_rate) = 0;
  virtual void deliver() = 0;
  virtual void wait_for_masks() = 0;
  [[nodiscard]] virtual step_report report() = 0;
  virtual void save(std::string const& folder) = 0;
  //! Returns the number of the next step.
  [[nodiscard]] virtual std::int64_t load(std::string const& folder) = 0;
  //! Ends the communicators, so that the optimizer no longer uses a borrowed one.
  virtual void abort(std::string const& why) = 0;
};

template <class Ranks>
struct adamw_over : std::type_identity<owning_optimizer<adamw, Ranks>> {};
template <class Within, class Between>
struct adamw_over<hierarchy<Within, Between>>
    : std::type_identity<owning_hierarchical_optimizer<adamw, Within, Between>> {};

//! Weights and gradients have the type Real. Ranks is a communicator or a hierarchy.
template <class Real, class Ranks>
class typed_optimizer final : public rank_optimizer {
 public:
  //! `where` is make_optimizer()'s last argument: a host_pool*, or a CUDA stream.
  template <class Where>
  typed_optimizer(Ranks ranks, description const& d, Where where)
      : ranks_(std::move(ranks)),
        optimizer_(make_optimizer<adamw>(
            ranks_, layout(d.size(), ranks_.size(), d.spans, {.block_length = d.block_length}),
            d.options, where)),
        weight_decay_(d.weight_decay),
        gradient_divisor_(d.gradient_divisor),
        disk_(d.disk) {
    for (std::size_t i = 0; i < d.spans.size(); ++i)
      weights_.emplace_back(static_cast<Real*>(d.weights[i]), at(d.spans[i].length));
    auto& state = internals::part_state(optimizer_);
    state.bind({.follows_first_rate = true,
                .restarts_after_failure = d.restarts_after_failure,
                .has_default_warm_up = d.has_default_warm_up});
    if (d.adamw_steps > 0) {
      start_from_adamw(state.who("create"), state, d.adamw_steps, std::span(d.moments),
                       std::span(std::as_const(weights_)));
    }
    set_arguments(/*learning_rate=*/0, shares_);  // The first gradient needs the divisor.
  }

  [[nodiscard]] Ranks& ranks() noexcept { return ranks_; }
  [[nodiscard]] auto& optimizer() noexcept { return optimizer_; }
  [[nodiscard]] std::vector<std::span<Real>>& weights() noexcept { return weights_; }

  void add_gradient(std::size_t span, void const* gradient, bool last) override {
    bool const exists = span < weights_.size();  // The optimizer refuses other spans.
    auto const length = exists && gradient != nullptr ? weights_[span].size() : 0;
    optimizer_.add_gradient(static_cast<std::int64_t>(span),
                            std::span(static_cast<Real const*>(gradient), length), last);
  }
  void set_shares(std::span<double const> shares) override {
    set_arguments(/*learning_rate=*/0, shares);
    shares_.assign(shares.begin(), shares.end());
  }
  std::optional<micro_batch> next_micro_batch(std::int64_t total) override {
    return optimizer_.next_micro_batch(total);
  }
  void finish_step(float learning_rate) override {
    set_arguments(learning_rate, shares_);
    optimizer_.finish_step(weights_);
  }
  void deliver() override { optimizer_.deliver(weights_); }
  void wait_for_masks() override { optimizer_.wait_for_masks(); }
  step_report report() override { return optimizer_.report(); }

  void save(std::string const& folder) override {
    checkpoint_directory(folder, /*keep=*/1, disk_)
        .save(optimizer_.context(), optimizer_, weights_);
  }
  std::int64_t load(std::string const& folder) override {
    static_cast<void>(checkpoint_directory(folder, /*keep=*/1, disk_)
                          .load(optimizer_.context(), optimizer_, weights_));
    return optimizer_.calls();
  }
  void abort(std::string const& why) override {
    if constexpr (requires { ranks_.abort(why); }) ranks_.abort(why);
  }

 private:
  void set_arguments(float learning_rate, std::span<double const> shares) {
    std::array<group_arguments, 2> groups;
    groups[description::decayed_group] = {learning_rate, weight_decay_};
    groups[description::undecayed_group] = {learning_rate, 0};
    auto const used = std::span(groups).first(at(optimizer_.parameters().parameter_groups()));
    optimizer_.set_arguments(
        {.groups = used, .gradient_divisor = gradient_divisor_, .shares = shares});
  }

  Ranks ranks_;  // It precedes the optimizer, which refers to it.
  typename adamw_over<Ranks>::type optimizer_;
  std::vector<std::span<Real>> weights_;
  float weight_decay_;
  float gradient_divisor_;
  checkpoint_disk disk_;
  std::vector<double> shares_;
};

}  // namespace scape::detail::c
