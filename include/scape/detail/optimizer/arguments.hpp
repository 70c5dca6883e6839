// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What a schedule sets before every step. It lies in the context's memory, so that a replayed
//! graph sees new values.

#include <algorithm>
#include <span>
#include <vector>

#include <scape/detail/base/backend.hpp>
#include <scape/detail/update/step_state.hpp>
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
  stored_arguments(caller op, layout const& l, float weight_decay, arena& memory)
      : stored_(memory.take<group_arguments>(l.parameter_groups())),
        staged_(stored_.size(), group_arguments{.weight_decay = weight_decay}) {
    runtime<Context>::copy(op, stored_.data(), staged_.data(), stored_.size_bytes());
  }

  //! `arguments` must be valid.
  void set(caller op, Context const& ctx, step_arguments const& arguments, step_state* state) {
    if (arguments.groups.empty()) {
      std::ranges::fill(staged_, group_arguments{arguments.lr, arguments.weight_decay});
    } else {
      std::ranges::copy(arguments.groups, staged_.begin());
    }
    runtime<Context>::enqueue_copy(op, ctx, stored_.data(), staged_.data(), stored_.size_bytes());
    if (arguments.gradient_divisor == divisor_) return;
    runtime<Context>::run(op, ctx, set_divisor{state, arguments.gradient_divisor});
    divisor_ = arguments.gradient_divisor;
  }

  [[nodiscard]] std::span<group_arguments> stored() const noexcept { return stored_; }
  //! What set() got last, on the host.
  [[nodiscard]] std::span<group_arguments const> staged() const noexcept { return staged_; }
  [[nodiscard]] float divisor() const noexcept { return divisor_; }

  rule_scalars const* group_scalars = nullptr;  //!< see use_group_scalars()
  //! If not null, a flag per group in the context's memory: its matrices skip this step's decay.
  bool const* paused_groups = nullptr;

 private:
  std::span<group_arguments> stored_;
  std::vector<group_arguments> staged_;
  float divisor_ = 1;
};

}  // namespace scape::detail
