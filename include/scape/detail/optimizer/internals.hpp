// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Lets checkpoint_directory and hierarchical_optimizer reach into a sparse_optimizer.

#include <utility>

#include <scape/error.hpp>

namespace scape::detail {

struct internals {
  template <class Optimizer>
  static auto& of(Optimizer& optimizer) noexcept {
    return optimizer.state_;
  }
  //! The optimizer of one part of a hierarchy.
  template <class Optimizer, class... Arguments>
  static Optimizer make(Arguments&&... arguments) {
    return Optimizer(typename Optimizer::policy{}, std::forward<Arguments>(arguments)...);
  }
  //! An optimizer_step of it.
  template <class Optimizer, class... Arguments>
  static auto step_of(Optimizer& optimizer, Arguments&&... arguments) {
    return optimizer.on(arguments...);
  }
  template <class Optimizer, class Options>
  static auto configure(caller op, Options const& options) {
    return Optimizer::configure(op, options);
  }
};

}  // namespace scape::detail
