// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The hyperparameters and the step count of single_buffer_moment_rebuild. They live in the
//! context's memory, so that a replayed CUDA graph sees new learning rates and bias corrections.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <optional>
#include <span>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/detail/arithmetic/score.hpp>
#include <scape/detail/arithmetic/step_state.hpp>
#include <scape/detail/host/mask_index.hpp>
#include <scape/detail/host/runtime.hpp>
#include <scape/layout.hpp>
#include <scape/moment_state.hpp>
#include <scape/update_rule.hpp>

namespace scape {

struct rebuild_options {
  float beta1 = 0.9F;
  float beta2 = 0.95F;
  float epsilon = 1e-8F;  //!< added to the square root of the second moment
  //! The number of ranks whose gradients were summed. It defaults to the number of shards.
  std::optional<int> ranks = std::nullopt;
  std::int64_t steps_taken = 0;  //!< the initial step count; set it when resuming a run
  //! Selects the variant of the update rule that the optimizer uses with options.damping. That
  //! variant applies no weight decay to matrices. direction_damping::damp_change() applies it
  //! instead, so pass that function its `groups` argument.
  bool damped = false;
};

namespace detail {
struct standalone_rebuild;
}  // namespace detail

//! Holds one shard's hyperparameters and step count for single_buffer_moment_rebuild. It allocates
//! a few kilobytes, plus one bit per element of the shard if the layout has frozen spans.
template <execution_context Context>
class rebuild_schedule {
 public:
  //! Keeps a reference to `layout`, which must outlive this object. On CUDA it allocates on the
  //! current device and synchronizes. Throws argument_error for an invalid shard or option.
  rebuild_schedule(std::reference_wrapper<layout const> layout, int shard,
                   rebuild_options const& options = {})
      : layout_(&layout.get()),
        shard_(detail::expect_shard(who, layout, shard)),
        ranks_(options.ranks.value_or(layout_->shards())),
        beta1_(options.beta1),
        staged_(static_cast<std::size_t>(layout_->parameter_groups())),
        memory_(bytes()) {
    auto const is_beta = [](float x) { return detail::is_finite(x) && x >= 0 && x < 1; };
    detail::expect(is_beta(options.beta1), who, "beta1 is outside [0, 1)");
    detail::expect(is_beta(options.beta2), who, "beta2 is outside [0, 1)");
    detail::expect(options.epsilon > 0 && detail::is_finite(options.epsilon), who,
                   "epsilon is not a positive number");
    detail::expect_no_scales(who, layout);
    detail::expect(!layout_->has_updates(), who,
                   "a span has span_input::update, which has no moments to rebuild");
    detail::expect(ranks_ >= 1, who, "ranks is below 1");
    detail::expect(options.steps_taken >= 0, who, "steps_taken is negative");

    arena memory(memory_.bytes(), who);
    detail::step_state state;
    state.scalars = {options.beta1, options.beta2, options.epsilon, options.damped};
    state.steps = options.steps_taken;
    state_ = upload(memory, &state, 1);
    auto const ranges = layout_->group_ranges(shard);
    ranges_ = upload(memory, ranges.data(), std::ssize(ranges));
    groups_ = upload(memory, staged_.data(), std::ssize(staged_));
    std::vector<mask_word> trained(static_cast<std::size_t>(trained_words()));
    if (!trained.empty()) {
      for (auto const& part : layout_->group_ranges(shard)) {
        if (!part.frozen) detail::set_range(trained, part.range);
      }
    }
    trained_ = upload(memory, trained.data(), std::ssize(trained));
  }

  //! Sets each parameter group's learning rate and weight decay for later rebuilds on this context.
  //! The initial values are group_arguments{}. With a CUDA graph, call this before each launch.
  //! Throws argument_error during a capture, or for a wrong count or a non-finite value.
  void set_groups(Context const& ctx, std::span<group_arguments const> groups) {
    detail::expect(!runtime::is_capturing(who, ctx), who,
                   "a graph does not keep arguments; set them before every launch");
    detail::expect_equal(who, "the number of group arguments", std::ssize(groups),
                         layout_->parameter_groups(),
                         "give set_groups one per parameter group of the layout");
    for (auto const& group : groups) {
      detail::expect(detail::is_finite(group.lr), who, "the learning rate is not finite");
      detail::expect(detail::is_finite(group.weight_decay), who, "the weight decay is not finite");
    }
    std::ranges::copy(groups, staged_.begin());
    runtime::enqueue_copy(who, ctx, groups_, staged_.data(),
                          staged_.size() * sizeof(group_arguments));
  }
  //! Shorthand for set_groups() if the layout has a single parameter group.
  void set(Context const& ctx, group_arguments const& arguments) {
    set_groups(ctx, {&arguments, 1});
  }

  //! Returns 1 - beta1, which you must pass as the `coefficient` of sparse_reduce_scatter.
  [[nodiscard]] float gradient_coefficient() const noexcept {
    return static_cast<float>(1 - static_cast<double>(beta1_));
  }

  //! Returns a functor that gives the rule's top-k score of each coordinate, to pass to
  //! partitioned_topk_mask. `residual` is the shard's part of the error-feedback residual. Throws
  //! argument_error for a wrong length. If you wrap the functor, forward its for_group() method,
  //! which enforces bounded staleness.
  template <update_rule Rule>
  [[nodiscard]] auto score(moment_state const& state,
                           context_span<Context, float const> residual) const {
    auto const n = layout_->shard_size(shard_);
    detail::expect_equal(who, "the length of m", std::ssize(state.m), n);
    detail::expect_equal(who, "the length of age", std::ssize(state.age), n);
    detail::expect_equal(who, "the length of residual", std::ssize(residual), n,
                         "pass the shard's part alone");
    return detail::coordinate_score<Rule, detail::kept<float>>{
        &state_->scalars, state.m.data(), state.age.data(), detail::kept<float>{residual.data()}};
  }

 private:
  friend detail::standalone_rebuild;
  using runtime = detail::runtime<Context>;
  static constexpr auto who = "rebuild_schedule";

  [[nodiscard]] std::int64_t trained_words() const noexcept {
    return layout_->trained_words() / layout_->shards();
  }
  [[nodiscard]] std::size_t bytes() const noexcept {
    workspace_size size;
    size.add<detail::step_state>(1);
    size.add<layout::group_range>(std::ssize(layout_->group_ranges(shard_)));
    size.add<group_arguments>(std::ssize(staged_));
    size.add<mask_word>(trained_words());
    return size.bytes();
  }
  template <class T>
  static T* upload(arena& memory, T const* values, std::int64_t count) {
    auto const to = memory.take<T>(count);
    runtime::copy(who, to.data(), values, to.size_bytes());
    return to.data();
  }

  layout const* layout_;
  int shard_;
  int ranks_;
  float beta1_;
  std::vector<group_arguments> staged_;
  typename runtime::buffer memory_;
  detail::step_state* state_ = nullptr;
  layout::group_range* ranges_ = nullptr;
  group_arguments* groups_ = nullptr;
  mask_word* trained_ = nullptr;
};

}  // namespace scape
