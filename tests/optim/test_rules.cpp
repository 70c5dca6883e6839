// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>

#include <cmath>
#include <cstddef>
#include <cstdint>
#include <vector>

#include <scape/optim/adams.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/published_adams.hpp>
#include <scape/optim/rule.hpp>

#include "support/rank_data.hpp"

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

constexpr int coordinates = 200, steps = 3000;

//! Gradients with noise of its own on every rank.
struct noise {
  explicit noise(int n, float mean = 0) : ranks(n) {
    auto const others = static_cast<float>(n - 1);
    for (int j = 0; j < coordinates; ++j) {
      for (int t = 0; t < steps; ++t) {
        own.push_back(mean + normal(3, 0, t, j));
        sum.push_back(own.back() + others * mean + std::sqrt(others) * normal(3, 1, t, j));
      }
    }
  }
  int ranks;
  std::vector<float> own, sum;
};

//! Root mean square of weights that start at 0 and are sent every `tau` steps, after a ramp.
template <class Rule>
double noise_moves(noise const& g, int tau, float beta2, int ramp = 0) {
  rule_scalars c(0.9F, beta2, 1e-8F);
  c.own_share = 1.0F / static_cast<float>(g.ranks);
  double square = 0;
  std::size_t i = 0;
  for (int j = 0; j < coordinates; ++j) {
    float unsent = 0, m = 0, v = 0, w = 0;
    int age = 0;
    for (int t = 0; t < steps; ++t) {
      auto const own = g.own[i], sum = g.sum[i++];
      unsent += 0.1F * c.own_share * sum;
      ++age;
      bool const arrives = t < ramp || (t + j) % tau == 0;
      if constexpr (detail::observing_rule<Rule>) {
        if (!arrives || age > 1) Rule::observe(c, own, v);
      }
      if (!arrives) continue;
      c.correct(t + 1);
      Rule::update(c, {.lr = 1e-3F}, unsent, static_cast<float>(age), m, v, w);
      unsent = 0;
      age = 0;
    }
    square += static_cast<double>(w) * static_cast<double>(w);
  }
  return std::sqrt(square / coordinates);
}

TEST_CASE("pure noise moves weights as far as in the dense run, however seldom they are sent") {
  for (int const ranks : {1, 4}) {
    noise const g(ranks);
    for (float const beta2 : {0.95F, 0.999F}) {
      auto const dense_adamw = noise_moves<observing_adamw>(g, 1, beta2),
                 dense_adams = noise_moves<adams>(g, 1, beta2);
      for (int const tau : {3, 10, 30, 100}) {
        auto const w = noise_moves<observing_adamw>(g, tau, beta2) / dense_adamw;
        auto const s = noise_moves<adams>(g, tau, beta2) / dense_adams;
        MESSAGE(ranks, " ranks, beta2 ", beta2, " tau ", tau, ": observing_adamw ", w, " AdamS ",
                s);
        CHECK(w > 0.95);
        CHECK(w < 1.05);
        CHECK(s > 0.85);
        CHECK(s < 1.4);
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
  auto const distance = []<class Rule>(Rule, int tau, float own_share = 1, float beta2 = 0.95F) {
    rule_scalars c(0.9F, beta2, 1e-8F);
    c.own_share = own_share;
    float m = 0, v = 0, w = 0;
    for (int t = tau; t <= 600; t += tau) {
      if constexpr (detail::observing_rule<Rule>) {
        for (int i = 0; i < tau && tau > 1; ++i) Rule::observe(c, 1, v);
      }
      c.correct(t);
      Rule::update(c, {.lr = 1e-3F}, 0.1F * static_cast<float>(tau), static_cast<float>(tau), m, v,
                   w);
    }
    return static_cast<double>(w);
  };
  for (int const tau : {1, 3, 10, 30}) {
    for (float const own_share : {1.0F, 0.25F}) {
      for (float const beta2 : {0.95F, 0.999F}) {
        CAPTURE(tau);
        CAPTURE(own_share);
        CAPTURE(beta2);
        CHECK(distance(observing_adamw(), tau, own_share, beta2) ==
              doctest::Approx(-0.6).epsilon(1e-3));
      }
    }
    // AdamS takes the sum for one of gradients whose signs change.
    CHECK(-distance(adams(), tau) > 0.6 / std::sqrt(tau) * 0.9);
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
    auto const dense = noise_moves<single_buffer_adamw>(g, 1, e.beta2);
    for (int const tau : {3, 10, 30, 100}) {
      auto const ratio = noise_moves<single_buffer_adamw>(g, tau, e.beta2, 50) / dense;
      MESSAGE("mean ", e.mean, " beta2 ", e.beta2, " tau ", tau, ": single_buffer_adamw ", ratio);
      CHECK(ratio > 0.975);
      CHECK(ratio < e.most);
    }
  }
}

TEST_CASE("AdamW after two steps by hand") {
  // g = 6, s = (6 - 2)^2 5/8 = 10, v = 6 / 4 + (36 + 10) 3/4 = 36, m = 5, n = 5 + 3/8.
  rule_scalars const c(0.5F, 0.5F, 2);
  float m = 2, v = 6, w = 0;
  single_buffer_adamw::update(c, {.lr = 1}, 6, 2, m, v, w);
  CHECK(m == 5);
  CHECK(v == 36);
  CHECK(w == doctest::Approx(-2 * 5.375 / (6 + 2)));
  m = 0;
  single_buffer_adamw::update(c, {}, 0, 100, m, v, w);
  CHECK(v == 18);  // one sample takes half of v at most
  single_buffer_adamw::update({0.5F, 0.25F, 2}, {}, 0, 1, m, v, w);
  CHECK(v == 4.5F);  // unless a dense step takes more
}

TEST_CASE_TEMPLATE("AdamW in one step by hand", Rule, single_buffer_adamw, observing_adamw) {
  // g = 2, beta1 = 1/2, beta2 = 3/4 in the first step: m = 1, m c1 = 2, v = 1, v c2 = 4.
  rule_scalars c(0.5F, 0.75F, 1e-8F);
  c.correct(1);
  float m = 0, v = 0, w = 4;
  Rule::update(c, {.lr = 0.125F, .weight_decay = 0.5F}, 1, 1, m, v, w);
  CHECK(m == 1);
  CHECK(v == 1);
  CHECK(w == doctest::Approx(4 - 0.125 * (2.0 / 2.0 + 0.5 * 4)).epsilon(1e-6));
}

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
