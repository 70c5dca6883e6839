// SPDX-License-Identifier: Apache-2.0
//! @file
//! Built with -ffast-math, under which the compiler takes every number for finite.

#include <doctest/doctest.h>

#include <bit>
#include <cstdint>

#include "support/optimizer_rig.hpp"
#include "support/self_backend.hpp"

namespace scape::testing {
namespace {

TEST_CASE("with -ffast-math a step with Inf or NaN is skipped, and training goes on") {
  constexpr std::uint32_t infinity = 0x7f800000, minus_infinity = 0xff800000, nan = 0x7fc00000;
  self_communicator comm;
  optimizer_rig<self_backend, adamw> r(comm, {700, 1},
                                       {.density = 0.1, .ramp_steps = 0, .max_norm = 1});
  for (int step = 0; auto const bits : {infinity, minus_infinity, nan}) {
    CAPTURE(bits);
    auto gradient = normal_gradient(3, 0, step++, 700);
    auto const weights = r.current_weights();
    CHECK_FALSE(r.step(gradient).skipped);
    CHECK_FALSE(same_bits(r.current_weights(), weights));

    auto expected = r.state();
    ++expected.skipped;
    gradient[9] = std::bit_cast<float>(bits);
    CHECK(r.step(gradient).skipped);
    CHECK(r.state() == expected);
  }
}

}  // namespace
}  // namespace scape::testing
