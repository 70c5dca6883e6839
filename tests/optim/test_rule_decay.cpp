// SPDX-License-Identifier: Apache-2.0
// Who decays a damped matrix: the step, or a rule of the user's.
#include "cases/rule_decay.hpp"

#include <doctest/doctest.h>

#include <cstddef>
#include <cstdint>
#include <numeric>
#include <vector>

#include <scape/optim/make_optimizer.hpp>

#include "support/rank_data.hpp"
#include "support/warning_log.hpp"

namespace scape::testing::rule_decay {
namespace {

using coupled = adam_with<kind::l2_penalty>;
template <bool Applies>
struct declared : coupled {
  static constexpr bool applies_weight_decay = Applies;
};

//! Minimizes |w - target|^2 / 2, with weight decay from step 10 on. Returns the weights' share of
//! the target, which an L2 penalty makes 1 / (1 + weight_decay).
template <class Rule>
double share_of_target(sparse_optimizer_options const& o, float weight_decay) {
  constexpr std::int64_t side = 32, n = side * side, steps = 200;
  auto const target = make_vector(n, [](auto j) { return small_integer(1, 0, 0, j, 100) / 400; });
  double share = 0;
  thread_backend::ranks(2, [&](auto& comm) {
    auto opt = make_optimizer<Rule>(comm, layout(n, 2, {{.length = n, .columns = side}}), o);
    std::vector<float> weights(n), gradient(n);
    for (int t = 0; t < steps; ++t) {
      for (std::size_t j = 0; j < n; ++j) gradient[j] = weights[j] - target[j];
      opt.set_arguments({.lr = 0.01F * static_cast<float>(steps - t) / steps,
                         .weight_decay = t < 10 ? 0 : weight_decay});
      if (o.buckets > 0) opt.add_gradient(0, gradient);
      o.buckets > 0 ? opt.finish_step(weights) : opt.step(weights, gradient);
    }
    if (comm.rank() != 0) return;
    share = std::inner_product(weights.begin(), weights.end(), target.begin(), 0.0) /
            std::inner_product(target.begin(), target.end(), target.begin(), 0.0);
  });
  return share;
}

TEST_CASE("with damping, a rule's L2 penalty is kept if it says so, and otherwise reported") {
  for (auto const& o : {sparse_optimizer_options{.density = 0.5, .damping = 1},
                        {.density = 0.5, .buckets = 2, .delay = 1, .damping = 1}}) {
    warning_log const log;
    CHECK(share_of_target<declared<true>>(o, 1) == doctest::Approx(0.5).epsilon(0.04));
    auto const decoupled = share_of_target<declared<false>>(o, 1);
    CHECK(decoupled > 0.9);
    share_of_target<adamw>(o, 1);
    share_of_target<coupled>(o, 0);
    CHECK(log.count() == 0);
    CHECK(share_of_target<coupled>(o, 1) == decoupled);
    CHECK(log.count() == 1);
    CHECK(log.count("applies_weight_decay = true") == 1);
  }
}

TEST_CASE("without damping, every rule gets the weight decay") {
  warning_log const log;
  CHECK(share_of_target<coupled>({.density = 1}, 1) == doctest::Approx(0.5).epsilon(0.01));
  CHECK(log.count() == 0);
}

}  // namespace
}  // namespace scape::testing::rule_decay
