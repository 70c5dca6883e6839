// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>

#include <cmath>
#include <cstddef>
#include <cstdint>
#include <vector>

#include <scape/optim/adams.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/published_adams.hpp>
#include <scape/update_rule.hpp>

#include "support/single_coordinates.hpp"

namespace scape::testing {
namespace {

TEST_CASE("the square root is within two units in the last place, and exact for small squares") {
  double worst = 0;
  for (float x = 1e-37F; x < 3e38F; x *= 1.001F) {
    auto const want = std::sqrt(static_cast<double>(x));
    auto const root = static_cast<double>(square_root(x));
    CHECK(root > 0);
    worst = std::max(worst, std::abs(root - want) / want);
  }
  CHECK(worst < 0x1p-23);
  for (float const x : {0.0F, 1.0F, 4.0F, 9.0F, 16.0F}) CHECK(square_root(x) == std::sqrt(x));
}

TEST_CASE("decays over many steps keep their precision where they are near 1") {
  for (float const beta : {0.0F, 0.5F, 0.9F, 0.95F, 0.999F, 0.99999F}) {
    decay const d(beta);
    for (int const tau : {1, 2, 3, 100, 255, 256, 257, 1000, 65535}) {
      auto const want = -std::expm1(tau * std::log(static_cast<double>(beta)));
      CHECK(static_cast<double>(d.after(static_cast<float>(tau))) ==
            doctest::Approx(beta == 0 ? 1 : want).epsilon(2e-7));
    }
  }
}

TEST_CASE("pure noise moves weights as far as in the dense run, however seldom they are sent") {
  for (int const ranks : {1, 4}) {
    noise const g(ranks);
    for (float const beta2 : {0.95F, 0.999F}) {
      auto const dense = noise_moves<adams>(g, 1, beta2);
      for (int const tau : {3, 10, 30, 100}) {
        auto const s = noise_moves<adams>(g, tau, beta2) / dense;
        MESSAGE(ranks, " ranks, beta2 ", beta2, " tau ", tau, ": AdamS ", s);
        CHECK(s > 0.85);
        CHECK(s < 1.4);
      }
    }
  }
}

TEST_CASE("a constant gradient moves AdamS's weights") {
  for (int const tau : {1, 3, 10, 30}) {
    // AdamS takes the sum for one of gradients whose signs change.
    CHECK(-constant_moves<adams>(tau) > 0.6 / std::sqrt(tau) * 0.9);
  }
}

TEST_CASE("from the reduced buffer alone, AdamW tells a gradient's signal from its noise") {
  struct expectation {
    float mean, beta2;
    double most;  // a second moment made of few samples lengthens noisy steps
  };
  for (auto const e : {expectation{0, 0.95F, 1.5},
                       {0, 0.999F, 1.15},
                       {1, 0.95F, 1.1},
                       {4, 0.95F, 1.01},
                       {4, 0.999F, 1.01}}) {
    noise const g(1, e.mean);
    auto const dense = noise_moves<adamw>(g, 1, e.beta2);
    for (int const tau : {3, 10, 30, 100}) {
      auto const ratio = noise_moves<adamw>(g, tau, e.beta2, 50) / dense;
      MESSAGE("mean ", e.mean, " beta2 ", e.beta2, " tau ", tau, ": adamw ", ratio);
      CHECK(ratio > 0.975);
      CHECK(ratio < e.most);
    }
  }
}

TEST_CASE("AdamW after two steps by hand") {
  // g = 6, s = (6 - 2)^2 5/8 = 10, v = 6 / 4 + (36 + 10) 3/4 = 36, m = 5, n = 5 + 3/8.
  rule_scalars const c(0.5F, 0.5F, 2);
  float m = 2, v = 6, w = 0;
  adamw::update(c, {.lr = 1}, 6, 2, m, v, w);
  CHECK(m == 5);
  CHECK(v == 36);
  CHECK(w == doctest::Approx(-2 * 5.375 / (6 + 2)));
  m = 0;
  adamw::update(c, {}, 0, 100, m, v, w);
  CHECK(v == 18);  // one sample takes half of v at most
  adamw::update({0.5F, 0.25F, 2}, {}, 0, 1, m, v, w);
  CHECK(v == 4.5F);  // unless a dense step takes more
}

TEST_CASE("AdamW in one step by hand") { check_one_adamw_step<adamw>(); }

TEST_CASE(
    "the published rule is AdamS where everything is sent, and its score the moment to come") {
  rule_scalars c(0.9F, 0.95F, 1e-8F);
  c.correct(3);
  float m = 0.3F, v = 0, w = 1, other_m = m, other_w = w;
  published_adams::update(c, {}, 0.2F, 1, m, v, w);
  adams::update(c, {}, 0.2F, 1, other_m, v, other_w);
  CHECK(m == other_m);
  CHECK(w == doctest::Approx(static_cast<double>(other_w)));
  CHECK(published_adams::score(c, 0.5F, 0.25F, 7) == doctest::Approx(0.7));
}

TEST_CASE("after several steps the published rule forgets its second moment") {
  rule_scalars c(0.9F, 0.95F, 1e-8F);
  c.correct(3);
  float m = 0.3F, v = 0, w = 1;
  published_adams::update(c, {.lr = 0.01F, .weight_decay = 0.1F}, 0.2F, 4, m, v, w);
  double const b = 0.9 * 0.3 + 0.2, g = b / 0.1;
  double const first = b / (1 - std::pow(0.9, 3));
  double const second = 0.05 * g * g / (1 - std::pow(0.95, 3));
  CHECK(m == doctest::Approx(b));
  CHECK(w == doctest::Approx(1 - 0.01 * (first / std::sqrt(second) + 4 * 0.1)));
}

}  // namespace
}  // namespace scape::testing
