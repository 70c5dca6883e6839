// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The learning rates, weight decays and gradient divisor that the trainer sets before each step.
//! They are stored in the context's memory, so that a replayed CUDA graph sees new values.

#include <algorithm>
#include <span>
#include <vector>

#include <scape/detail/arithmetic/step_state.hpp>
#include <scape/detail/base/backend.hpp>
#include <scape/layout.hpp>
#include <scape/optim/options.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

template <class Context>
class stored_arguments {
 public:
  static void add_storage(workspace_size& size, layout const& l) {
    size.add<group_arguments>(l.parameter_groups());
  }
  stored_arguments(caller op, layout const& l, arena& memory)
      : stored_(memory.take<group_arguments>(l.parameter_groups())), staged_(stored_.size()) {
    runtime<Context>::copy(op, stored_.data(), staged_.data(), stored_.size_bytes());
  }

  //! Enqueues a copy of `arguments` to the context's memory. The caller must have validated them.
  void set(caller op, Context const& ctx, step_arguments const& arguments, step_state* state) {
    if (arguments.groups.empty()) {
      std::ranges::fill(staged_, group_arguments{arguments.lr, arguments.weight_decay});
    } else {
      std::ranges::copy(arguments.groups, staged_.begin());
    }
    runtime<Context>::enqueue_copy(op, ctx, stored_.data(), staged_.data(), stored_.size_bytes());
    set_divisor(op, ctx, arguments.gradient_divisor, state);
  }
  void set_divisor(caller op, Context const& ctx, float divisor, step_state* state) {
    if (divisor == divisor_) return;
    runtime<Context>::run(op, ctx, detail::set_divisor{state, divisor});
    divisor_ = divisor;
  }

  [[nodiscard]] std::span<group_arguments> stored() const noexcept { return stored_; }
  //! Returns the host's copy of the groups' arguments from the last call of set().
  [[nodiscard]] std::span<group_arguments const> staged() const noexcept { return staged_; }
  [[nodiscard]] float divisor() const noexcept { return divisor_; }

  //! If not null, each parameter group's own betas and epsilon: see use_group_scalars().
  rule_scalars const* group_scalars = nullptr;
  //! If not null, one flag per parameter group, in the context's memory. The damped matrices of a
  //! flagged group get no weight decay in this step, and keep their boost.
  bool const* paused_groups = nullptr;

 private:
  std::span<group_arguments> stored_;
  std::vector<group_arguments> staged_;
  float divisor_ = 1;
};

}  // namespace scape::detail
