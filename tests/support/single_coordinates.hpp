// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Update rules on single coordinates, without an optimizer.

#include <doctest/doctest.h>

#include <cmath>
#include <cstddef>
#include <vector>

#include <scape/update_rule.hpp>

#include "rank_data.hpp"

namespace scape::testing {

//! Gradients with noise of its own on every rank.
struct noise {
  static constexpr int coordinates = 200, steps = 3000;

  explicit noise(int n, float mean = 0) : ranks(n) {
    auto const others = static_cast<float>(n - 1);
    for (int j = 0; j < coordinates; ++j) {
      for (int t = 0; t < steps; ++t) {
        auto const own = mean + normal(3, 0, t, j);
        sum.push_back(own + others * mean + std::sqrt(others) * normal(3, 1, t, j));
      }
    }
  }
  int ranks;
  std::vector<float> sum;
};

//! Root mean square of weights that start at 0 and are sent every `tau` steps, after a ramp.
template <class Rule>
double noise_moves(noise const& g, int tau, float beta2, int ramp = 0) {
  rule_scalars c(0.9F, beta2, 1e-8F);
  c.own_share = 1.0F / static_cast<float>(g.ranks);
  double square = 0;
  std::size_t i = 0;
  for (int j = 0; j < noise::coordinates; ++j) {
    float unsent = 0, m = 0, v = 0, w = 0;
    int age = 0;
    for (int t = 0; t < noise::steps; ++t) {
      auto const sum = g.sum[i++];
      unsent += 0.1F * c.own_share * sum;
      ++age;
      bool const arrives = t < ramp || (t + j) % tau == 0;
      if (!arrives) continue;
      c.correct(t + 1);
      Rule::update(c, {.lr = 1e-3F}, unsent, static_cast<float>(age), m, v, w);
      unsent = 0;
      age = 0;
    }
    square += static_cast<double>(w) * static_cast<double>(w);
  }
  return std::sqrt(square / noise::coordinates);
}

//! Where a weight is after 600 steps of a gradient of 1, if it is sent every `tau` steps.
template <class Rule>
double constant_moves(int tau) {
  rule_scalars c(0.9F, 0.95F, 1e-8F);
  float m = 0, v = 0, w = 0;
  for (int t = tau; t <= 600; t += tau) {
    c.correct(t);
    Rule::update(c, {.lr = 1e-3F}, 0.1F * static_cast<float>(tau), static_cast<float>(tau), m, v,
                 w);
  }
  return static_cast<double>(w);
}

template <class Rule>
void check_one_adamw_step() {
  // g = 2, beta1 = 1/2, beta2 = 3/4 in the first step: m = 1, m c1 = 2, v = 1, v c2 = 4.
  rule_scalars c(0.5F, 0.75F, 1e-8F);
  c.correct(1);
  float m = 0, v = 0, w = 4;
  Rule::update(c, {.lr = 0.125F, .weight_decay = 0.5F}, 1, 1, m, v, w);
  CHECK(m == 1);
  CHECK(v == 1);
  CHECK(w == doctest::Approx(4 - 0.125 * (2.0 / 2.0 + 0.5 * 4)).epsilon(1e-6));
}

}  // namespace scape::testing
