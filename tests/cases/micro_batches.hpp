// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! next_micro_batch() on every communicator.

#include <barrier>
#include <cstdint>
#include <numeric>
#include <type_traits>
#include <vector>

#include <doctest/doctest.h>

#include "cases/shares.hpp"

namespace scape::testing::damping {

//! Takes a step on the sum of the micro-batches `indices`.
template <class Trainer>
void step_on(Trainer& r, std::vector<std::int64_t> const& indices, step_arguments arguments) {
  auto const& l = r.opt.parameters();
  std::vector<float> sum(at(l.size()));
  for (auto const i : indices) {
    auto const one = sharp_gradient(l, static_cast<int>(i), static_cast<int>(r.opt.calls()));
    for (std::size_t j = 0; j < sum.size(); ++j) sum[j] += one[j];
  }
  step_with(r, sum, arguments);
}

std::vector<std::int64_t> own_micro_batches(auto& opt, std::int64_t total) {
  std::vector<std::int64_t> indices;
  bool was_last = false;
  while (auto const part = opt.next_micro_batch(total)) {
    CHECK_FALSE(std::exchange(was_last, part->last));
    indices.push_back(part->index);
  }
  CHECK(was_last != indices.empty());
  return indices;
}

// The times are made up: a node's last rank is the slow one, and node 1 takes three times as long.
TEST_CASE_TEMPLATE("a step is divided by the ranks' times, as shares and a divisor would", Backend,
                   COMMUNICATORS) {
  std::barrier<> two(2), four(4);
  in_each_mode<Backend>([&](auto& ranks, int width, auto o) {
    int const nodes = ranks.size() / width, node = ranks.rank() / width;
    if (nodes != 2) return;
    // The last mode's optimizers free pinned memory, which waits for all devices. So no rank may
    // begin this mode's collectives before all have left that one.
    if (Backend::cuda) (ranks.size() == 2 ? two : four).arrive_and_wait();
    if (o.lag == 0) o.skip_nonfinite = false;  // Such a step has no small all-gather of its own.
    auto const l = matrix_layout(ranks.size());
    delays::trainer<Backend, std::remove_cvref_t<decltype(ranks)>> divided(ranks, l, o);
    delays::trainer<Backend, std::remove_cvref_t<decltype(ranks)>> by_hand(ranks, l, o);
    bool const is_slow = ranks.rank() + 1 == ranks.size();
    for (int t = 0; t < 6; ++t) {
      CAPTURE(t);
      auto arguments = delays::arguments_at(t);
      std::vector<double> const counts = t < 3 ? std::vector{2.0, 2.0} : std::vector{3.0, 1.0};
      std::vector<std::int64_t> expected(at(std::int64_t(counts[at(node)])));
      std::iota(
          expected.begin(), expected.end(),
          std::int64_t(counts[0]) * node * width + ranks.rank() % width * std::ssize(expected));
      if (t == 4) {  // This step is not divided, and has the arguments of the one before.
        step_on(by_hand, expected, delays::arguments_at(t - 1));
        std::ranges::copy(by_hand.gradient, divided.gradient.begin());
        divided.enqueue();
        divided.finish();
        continue;
      }
      CHECK(own_micro_batches(divided.opt, 4 * width) == expected);
      detail::internals::part_state(divided.opt).pacing->clock.assumed = is_slow ? 3 : 1;
      step_on(divided, expected, arguments);
      arguments.shares = counts;
      arguments.gradient_divisor *= 2;
      step_on(by_hand, expected, arguments);
    }
    divided.deliver();
    by_hand.deliver();
    CHECK(same_bits(divided.read(), by_hand.read()));
  });
}

}  // namespace scape::testing::damping
