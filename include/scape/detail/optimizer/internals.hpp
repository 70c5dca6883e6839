// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Lets checkpoint_directory and hierarchical_optimizer reach into a sparse_optimizer.

#include <scape/error.hpp>

namespace scape::detail {

struct internals {
  template <class Optimizer>
  static auto& of(Optimizer& optimizer) noexcept {
    return optimizer.state_;
  }
  template <class Optimizer, class Options>
  static auto configure(caller op, Options const& options) {
    return Optimizer::configure(op, options);
  }
};

}  // namespace scape::detail
