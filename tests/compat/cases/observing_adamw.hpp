// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! observing_adamw on every backend.

#include <doctest/doctest.h>

#include <scape/optim/observing_adamw.hpp>

#include "support/backends.hpp"
#include "support/trained.hpp"

namespace scape::testing {

TEST_CASE_TEMPLATE("all backends have the same bits with observing_adamw", Backend, COMMUNICATORS) {
  check_bits<Backend, observing_adamw>(
      {1031, 2},
      {.density = 0.1, .ramp_steps = 5, .max_norm = 1, .format = wire::float4, .lag = 2});
}

}  // namespace scape::testing
