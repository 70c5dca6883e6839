// SPDX-License-Identifier: Apache-2.0
#include "cases/spikes.hpp"

#include <doctest/doctest.h>

#include <cmath>
#include <cstddef>
#include <cstdint>
#include <vector>

#include "support/hierarchical_rig.hpp"

namespace scape::testing::spikes {
namespace {

//! Pulls the weights to 0, and returns the mean distance of those that get no spike.
double distance_left(int buckets, float spike, int spiked_steps) {
  constexpr std::int64_t n = 512;
  double sum = 0;
  thread_backend::ranks(1, [&](auto& comm) {
    rig<thread_backend> r(comm, layout(n, 1),
                          {.density = 0.2, .ramp_steps = 0, .beta2 = 0.999F, .buckets = buckets});
    r.set_weights(normal_gradient(1, 0, 0, n));
    for (int t = 0; t < 100; ++t) {
      auto gradient = r.current_weights();
      if (t >= 5 && t < 5 + spiked_steps) gradient[0] = spike;
      step(r, gradient, 1, {.lr = 0.03F});
    }
    for (std::size_t j = 1; j < n; ++j) sum += std::abs(double{r.weights[j]});
  });
  return sum / n;
}

TEST_CASE("a spike does not hold up the weights that share its quantization block") {
  for (int const buckets : {0, 1}) {
    auto const plain = distance_left(buckets, 0, 0);
    CHECK(plain < 0.1);
    for (float const spike : {1e9F, 1e18F, -3.4e38F})
      CHECK(distance_left(buckets, spike, 1) < 1.1 * plain);
    CHECK(distance_left(buckets, 1e18F, 100) < 1.1 * plain);
  }
}

TEST_CASE("gradients that are all huge are no outliers") {
  auto const trained = [](float scale) {
    std::vector<float> weights;
    thread_backend::ranks(1, [&](auto& comm) {
      rig<thread_backend> r(comm, layout(2000, 1), {.ramp_steps = 0, .epsilon = 1e-8F * scale});
      for (int t = 0; t < 10; ++t) {
        auto gradient = normal_gradient(2, 0, t, 2000);
        for (auto& g : gradient) g *= scale;
        r.step(gradient);
      }
      weights = r.current_weights();
    });
    return weights;
  };
  CHECK(same_bits(trained(0x1p40F), trained(1)));
}

TEST_CASE("a hierarchy goes on after finite spikes") {
  constexpr std::int64_t n = 2400;
  for (int const buckets : {0, 2}) {
    on_nodes<thread_backend>(2, 2, [&](auto& ranks) {
      hierarchical_rig<thread_backend> r(ranks, layout(n, 4),
                                         {.density = 0.5, .ramp_steps = 0, .buckets = buckets});
      r.opt.set_arguments({.gradient_divisor = 0x1p-10F});
      for (int t = 0; t < 10; ++t) {
        auto gradient = normal_gradient(5, ranks.rank(), t, n);
        for (auto& g : gradient) g *= 0x1p-10F;
        // In step 1 a node's own sum overflows.
        if (t == 1 || (t < 4 && ranks.local_rank() == 0)) gradient[7] = 3.4e38F;
        if (buckets > 0) r.opt.add_gradient(0, gradient);
        buckets > 0 ? r.opt.finish_step(r.weights) : r.opt.step(r.weights, gradient);
        CHECK(r.opt.report().skipped == (t == 1));
      }
      CHECK(all_below(r.opt.part_optimizer().residual(), 100));
      CHECK(all_below(r.read(), 100));
    });
  }
}

}  // namespace
}  // namespace scape::testing::spikes
