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

#include "support/starved.hpp"
#include "support/sweep.hpp"
#include "support/thread_backend.hpp"

namespace scape::testing {
namespace {

TEST_CASE("the bound holds for random layouts, densities, lags, warm-ups and gradient scales") {
  sweep points;
  for (unsigned seed = 0; seed < 40; ++seed) {
    if (points.skips()) continue;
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

TEST_CASE_TEMPLATE("weight decay reaches coordinates without a gradient", Rule, adamw, adams) {
  check_starved_decay<Rule>();
}

TEST_CASE("published_adams selects without a bound") {
  sparse_optimizer_options const o{.density = 0.1, .ramp_steps = 0};
  CHECK(starved<published_adams>(o).age.back() == detail::longest_silence);
}

struct unbounded_adamw : adamw {
  static constexpr bool bounds_staleness = false;
};

TEST_CASE("with_bounded_staleness gives a rule the bound") {
  CHECK(starved<unbounded_adamw>({.ramp_steps = 0}).age.back() == detail::longest_silence);
  check_starved_decay<with_bounded_staleness<unbounded_adamw>>();
}

}  // namespace
}  // namespace scape::testing
