// SPDX-License-Identifier: Apache-2.0
//! A rule made from scratch, and that the optimizer does what it says.
#include <doctest/doctest.h>

#include <cmath>
#include <cstddef>
#include <cstdio>
#include <string_view>
#include <vector>

#include <scape/scape.hpp>
#include <scape/update_rule.hpp>

#include "support/optimizer_rig.hpp"
#include "support/thread_backend.hpp"

namespace {

namespace own_rule_page {
#include "extending_1.inc"  // its headers are included above
}
using own_rule_page::momentum_sgd;
static_assert(scape::update_rule<momentum_sgd>);

//! This rule deduces the types of its parameters, so no caller may pass it a braced list.
struct generic_adamw : scape::adamw {
  static void update(auto const& c, auto const& group, auto u, auto tau, auto& m, auto& v,
                     auto& w) noexcept {
    scape::adamw::update(c, group, u, tau, m, v, w);
  }
  static float score(auto const& c, auto m, auto e, auto age) noexcept {
    return scape::adamw::score(c, m, e, age);
  }
};

using namespace scape::testing;

}  // namespace

TEST_CASE("the program of docs/cpp/extending.md converges") { CHECK(own_rule_page::main() == 0); }

TEST_CASE("an optimizer with a rule made from scratch follows it") {
  constexpr int n = 100;
  thread_backend::ranks(1, [](scape::thread_communicator& comm) {
    optimizer_rig<thread_backend, momentum_sgd> dense(comm, {n, 1}, [] {
      auto o = exact_options(1);
      o.format = scape::wire::float32;
      return o;
    }());
    std::vector<double> m(n), w(dense.weights.begin(), dense.weights.end());
    for (int t = 0; t < 20; ++t) {
      auto const gradient = normal_gradient(1, 0, t, n);
      dense.step(gradient, {.lr = 0.1F, .weight_decay = 0.1F});
      for (std::size_t j = 0; j < n; ++j) {
        m[j] = 0.5 * m[j] + 0.5 * double{gradient[j]};
        w[j] -= 0.1 * (m[j] + 0.1 * w[j]);
      }
    }
    for (std::size_t j = 0; j < n; ++j) {
      CHECK(double{dense.weights[j]} == doctest::Approx(w[j]).epsilon(1e-5));
    }
  });
}

TEST_CASE("a rule with auto parameters gives the weights of the rule that it forwards to") {
  constexpr int n = 100;
  thread_backend::ranks(1, [](scape::thread_communicator& comm) {
    optimizer_rig<thread_backend, generic_adamw> generic(comm, {n, 1}, exact_options(0.25));
    optimizer_rig<thread_backend, scape::adamw> plain(comm, {n, 1}, exact_options(0.25));
    for (int t = 0; t < 5; ++t) {
      generic.step(normal_gradient(1, 0, t, n), {.lr = 0.1F, .weight_decay = 0.1F});
      plain.step(normal_gradient(1, 0, t, n), {.lr = 0.1F, .weight_decay = 0.1F});
    }
    CHECK(generic.weights == plain.weights);
  });
}
