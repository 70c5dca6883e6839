// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Lets checkpoint_directory, regroup() and hierarchical_optimizer reach into an optimizer.

#include <cstddef>
#include <utility>

namespace scape::detail {

struct internals {
  template <class Optimizer>
  static auto& of(Optimizer& optimizer) noexcept {
    return optimizer.state_;
  }
  //! Returns this rank's optimizer_state. This function and the next two accept both a
  //! sparse_optimizer and a hierarchical_optimizer.
  template <class Optimizer>
  static auto& part_state(Optimizer& optimizer) noexcept {
    if constexpr (requires { optimizer.part_optimizer(); }) {
      return optimizer.state();
    } else {
      return optimizer.state_;
    }
  }
  template <class Optimizer>
  static std::size_t scratch_bytes(Optimizer& optimizer) noexcept {
    if constexpr (requires { optimizer.part_optimizer(); }) {
      return optimizer.scratch_bytes_;
    } else {
      return optimizer.state_.needed_scratch;
    }
  }
  template <class Optimizer, class Context, class Weights>
  static void gather_in_node(Optimizer& optimizer, Context const& ctx, Weights const& weights) {
    if constexpr (requires { optimizer.part_optimizer(); }) optimizer.finish_load(ctx, weights);
  }

  //! Calls the private constructor, which can build an optimizer for one rank's part of a model.
  template <class Optimizer, class... Arguments>
  static Optimizer make(Arguments&&... arguments) {
    return Optimizer(std::forward<Arguments>(arguments)...);
  }
  //! Returns the optimizer_step through which the caller can run the optimizer's phases.
  template <class Optimizer, class... Arguments>
  static auto step_of(Optimizer& optimizer, Arguments&&... arguments) {
    return optimizer.on(arguments...);
  }
};

}  // namespace scape::detail
