// SPDX-License-Identifier: Apache-2.0
//! @file
//! The formulas of earlier releases: observing_adamw, derived rules and the legacy recipe.

#include <doctest/doctest.h>

#include <algorithm>
#include <cmath>
#include <string>

#include <scape/optim/observing_adamw.hpp>
#include <scape/scape.hpp>

#include "compat/cases/observing_adamw.hpp"
#include "support/released_checkpoint.hpp"
#include "support/single_coordinates.hpp"
#include "support/starved.hpp"

namespace scape::testing {
namespace {

//! A user's rule made of a built-in one, which keeps the results of ea9d5b1.
template <class Rule>
struct derived : Rule {};

TEST_CASE("pure noise moves observing_adamw's weights as far as in the dense run") {
  for (int const ranks : {1, 4}) {
    noise const g(ranks);
    for (float const beta2 : {0.95F, 0.999F}) {
      auto const dense = noise_moves<observing_adamw>(g, 1, beta2);
      for (int const tau : {3, 10, 30, 100}) {
        auto const w = noise_moves<observing_adamw>(g, tau, beta2) / dense;
        MESSAGE(ranks, " ranks, beta2 ", beta2, " tau ", tau, ": observing_adamw ", w);
        CHECK(w > 0.95);
        CHECK(w < 1.05);
      }
    }
  }
}

TEST_CASE("a steady gradient with noise moves AdamW's weights as far, with many ranks too") {
  for (int const ranks : {4, 64}) {
    noise const g(ranks, 0.5F);
    for (float const beta2 : {0.95F, 0.999F}) {
      for (int const tau : {3, 10, 30, 100}) {
        CAPTURE(ranks);
        CAPTURE(beta2);
        CAPTURE(tau);
        auto const ratio = noise_moves<observing_adamw>(g, tau, beta2, 20) /
                           noise_moves<observing_adamw>(g, 1, beta2);
        CHECK(ratio == doctest::Approx(1).epsilon(0.025));
      }
    }
  }
}

TEST_CASE("a constant gradient moves AdamW's weights as far as in the dense run") {
  for (int const tau : {1, 3, 10, 30}) {
    for (float const own_share : {1.0F, 0.25F}) {
      for (float const beta2 : {0.95F, 0.999F}) {
        CAPTURE(tau);
        CAPTURE(own_share);
        CAPTURE(beta2);
        CHECK(constant_moves<observing_adamw>(tau, own_share, beta2) ==
              doctest::Approx(-0.6).epsilon(1e-3));
      }
    }
  }
}

TEST_CASE("observing_adamw in one step by hand") { check_one_adamw_step<observing_adamw>(); }

TEST_CASE(
    "with a bound, the weight decay of observing_adamw reaches coordinates without a gradient") {
  check_starved_decay<with_bounded_staleness<observing_adamw>>();
}

TEST_CASE("derived rules and the legacy recipe select without a bound") {
  sparse_optimizer_options o{.density = 0.1, .ramp_steps = 0};
  CHECK(starved<derived<adamw>>(o).age.back() == detail::longest_silence);
  o.legacy_recipe = true;
  CHECK(starved<adamw>(o).age.back() == detail::longest_silence);
}

template <class Rule>
void check_trajectory(fixtures::recipe const& r) {
  released::fixture f(r);
  // With the release's formula and number of ranks, the whole trajectory is the release's.
  f.options.legacy_recipe = f.is("c2d1980");
  auto const follows_release = [&](auto& t) {
    t.load_streams(f.streams);
    for (int i = 0; i < fixtures::later_steps; ++i) t.step();
    auto const near = [](float a, float b) { return std::abs(a - b) < 1e-5F; };
    CHECK_MESSAGE(std::ranges::equal(t.weights, f.want.final_weights, near), std::string(f.name));
  };
  if (f.options.legacy_recipe) released::on_fixture<Rule>(fixtures::savers, f, follows_release);
  released::on_fixture<derived<Rule>>(fixtures::savers, f, follows_release);
}

TEST_CASE("checkpoints of c2d1980 continue as in that release") {
  check_trajectory<adams>({"c2d1980/adams-lag0", 0, 30});
  check_trajectory<adams>({"c2d1980/adams-lag2", 2, 6});
  // Not adams-lag3-early: a skip among the first `lag` steps adds a dense mask in flight, which
  // affects later selections.
  check_trajectory<adamw>({"c2d1980/adamw-lag1", 1, 61});
  check_trajectory<adamw>({"c2d1980/adamw-lag3", 3, 31});
  check_trajectory<adamw>({"c2d1980/cuda-adamw-lag2", 2, 7});
  for (int const lag : {0, 2}) {
    check_trajectory<adams>({"c2d1980/dense-adams", lag, 30});
    check_trajectory<adamw>({"c2d1980/dense-adamw", lag, 30});
  }
}

TEST_CASE("checkpoints of ea9d5b1 continue as in that release") {
  check_trajectory<adams>({"ea9d5b1/adams-lag1", 1, 30});
  check_trajectory<adamw>({"ea9d5b1/adamw-lag2", 2, 31});
}

}  // namespace
}  // namespace scape::testing
