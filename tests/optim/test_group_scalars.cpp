// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>

#include <array>
#include <cstddef>
#include <cstdint>
#include <vector>

#include <scape/comm/self.hpp>
#include <scape/error.hpp>
#include <scape/layout.hpp>
#include <scape/optim/sparse_optimizer.hpp>

#include "support/backend.hpp"
#include "support/optimizer_rig.hpp"
#include "support/rank_data.hpp"

namespace scape::testing::group_scalars {
namespace {

using one_rank = optimizer_rig<host_backend, adams, self_communicator>;
constexpr std::int64_t half = 300, n = 2 * half;

layout two_groups(float lr_scale = 1) {
  return {n,
          1,
          {{.name = "a", .offset = 0, .length = half},
           {.name = "b", .offset = half, .length = half, .group = 1, .lr_scale = lr_scale}}};
}

TEST_CASE("a group with its own scalars gets the bits of an optimizer with these options") {
  // Powers of two, so that the change from one 1 - beta1 to the other is exact.
  sparse_optimizer_options const first{.density = 1, .beta1 = 0.5F, .format = wire::float32};
  auto second = first;
  second.beta1 = 0.75F;
  second.beta2 = 0.5F;
  second.epsilon = 0.125F;
  self_communicator comm;
  one_rank both(comm, two_groups(), first);
  std::array<one_rank, 2> each = {one_rank(comm, two_groups(), first),
                                  one_rank(comm, two_groups(), second)};
  std::vector<rule_scalars> scalars = {{first.beta1, first.beta2, first.epsilon},
                                       {second.beta1, second.beta2, second.epsilon}};
  both.optimizer.use_group_scalars(scalars);
  for (int t = 0; t < 5; ++t) {
    auto const gradient = normal_gradient(1, 0, t, n);
    for (auto& group : scalars) group.correct(t + 1);
    both.step(gradient);
    for (auto& one : each) one.step(gradient);
  }
  auto expected = each[0].current_weights();
  for (std::size_t i = half; i < n; ++i) expected[i] = each[1].weights[i];
  CHECK(same_bits(both.current_weights(), expected));
  CHECK_FALSE(same_bits(each[0].current_weights(), expected));

  one_rank scaled(comm, two_groups(2), first);
  CHECK_THROWS_AS(scaled.optimizer.use_group_scalars(scalars), argument_error);
  scalars.pop_back();
  CHECK_THROWS_AS(both.optimizer.use_group_scalars(scalars), argument_error);
}

TEST_CASE("set_max_norm and gradient_divisor act like the option and the argument") {
  auto options = exact_options(0.25);
  self_communicator comm;
  one_rank changed(comm, two_groups(), options);
  options.max_norm = 0.5F;
  one_rank constructed(comm, two_groups(), options);
  changed.optimizer.set_max_norm(0.5F);
  CHECK_THROWS_AS(changed.optimizer.set_max_norm(-1), argument_error);
  for (int t = 0; t < 5; ++t) {
    auto const gradient = normal_gradient(1, 0, t, n);
    *changed.optimizer.gradient_divisor() = 4;
    CHECK(changed.step(gradient).gradient_norm ==
          constructed.step(gradient, {.gradient_divisor = 4}).gradient_norm);
  }
  CHECK(changed.state() == constructed.state());
  changed.optimizer.set_max_norm(0);
  CHECK(changed.step(normal_gradient(1, 0, 5, n)).gradient_norm == 0);
}

}  // namespace
}  // namespace scape::testing::group_scalars
