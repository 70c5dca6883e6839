// SPDX-License-Identifier: Apache-2.0
#include "cases/bounded_staleness.hpp"

#include <doctest/doctest.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <limits>
#include <random>
#include <vector>

#include <scape/optim/published_adams.hpp>
#include <scape/scape.hpp>

#include "support/thread_backend.hpp"

namespace scape::testing {
namespace {

struct derived_adamw : adamw {};

TEST_CASE("the bound holds for random layouts, densities, lags, warm-ups and gradient scales") {
  for (unsigned seed = 0; seed < 40; ++seed) {
    CAPTURE(seed);
    std::mt19937 random(seed);
    auto const below = [&](unsigned n) { return static_cast<int>(random() % n); };
    auto const density = [&] { return std::pow(0.02, (1 + below(100)) / 100.0); };
    std::int64_t const first = 1 + below(200), last = 1 + below(300);
    layout const l{first + 7 + last,
                   1 + below(3),
                   {{.name = "a", .offset = 0, .length = first, .density = density()},
                    {.name = "b", .offset = first, .length = 7, .policy = span_policy::frozen},
                    {.name = "c", .offset = first + 7, .length = last}}};
    sparse_optimizer_options const o{
        .density = density(), .ramp_steps = seed % 2 == 0 ? 0 : below(150), .lag = below(4)};
    constexpr std::array scales{0.0F, 1e-38F, 1e-15F, 1.0F, 1e35F};
    check_waits<thread_backend, adamw>(l, o, scales.at(seed % scales.size()), 200);
  }
}

TEST_CASE("overdue coordinates rank by age above every number, and below NaN") {
  using limits = std::numeric_limits<float>;
  auto const rank = [](float score, int age) { return detail::overdue_first(score, age, 15); };
  CHECK(rank(-3, 14) == 3);
  CHECK(rank(-4, 15) > rank(3, 15));
  for (int const age : {15, 16, 65535}) CHECK(rank(0, age) > rank(-limits::infinity(), age - 1));
  CHECK(std::isfinite(rank(limits::infinity(), 65535)));
  for (int const age : {0, 65535}) CHECK(std::isnan(rank(limits::quiet_NaN(), age)));
  CHECK(detail::overdue_age(100, 1001) == 15);
  CHECK(detail::overdue_age(1, std::int64_t{1} << 33) == 65535);
}

//! After 1000 steps from weights of 1. The last element has no gradient in any of them.
template <class Rule>
optimizer_state starved(sparse_optimizer_options const& o) {
  group_arguments const group{.lr = 4e-3F, .weight_decay = 0.1F};
  optimizer_state result;
  thread_backend::ranks(1, [&](auto& comm) {
    optimizer_rig<thread_backend, Rule> r(comm, {200, 1}, o);
    r.set_weights(std::vector<float>(200, 1));
    for (int step = 0; step < 1000; ++step) {
      r.step(starving_gradient(0, step, 200, 1), {.groups = {&group, 1}});
    }
    result = r.state();
  });
  return result;
}

TEST_CASE_TEMPLATE("weight decay reaches coordinates without a gradient", Rule, adamw, adams,
                   with_bounded_staleness<observing_adamw>) {
  for (double const density : {0.1, 0.02}) {
    auto const state = starved<Rule>({.density = density, .ramp_steps = 0});
    // The decay of the steps since the last transfer is still to come.
    auto const steps = 1000 - state.age.back();
    CHECK(state.age.back() <= 2.5 / density);
    CHECK(std::abs(double{state.weights.back()} - std::pow(1 - 4e-4, steps)) < 0.01);
  }
}

TEST_CASE("published_adams, derived rules and the legacy recipe select without a bound") {
  sparse_optimizer_options o{.density = 0.1, .ramp_steps = 0};
  CHECK(starved<published_adams>(o).age.back() == detail::longest_silence);
  CHECK(starved<derived_adamw>(o).age.back() == detail::longest_silence);
  o.legacy_recipe = true;
  CHECK(starved<adamw>(o).age.back() == detail::longest_silence);
}

}  // namespace
}  // namespace scape::testing
