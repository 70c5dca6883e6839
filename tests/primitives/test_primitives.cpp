// SPDX-License-Identifier: Apache-2.0
//! Runs the examples of docs/primitives.md, docs/collectives.md and docs/own_optimizer.md.
#include <doctest/doctest.h>

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <functional>
#include <limits>
#include <span>
#include <vector>

#include <scape/comm/threads.hpp>
#include <scape/gather.hpp>
#include <scape/scape.hpp>
#include <scape/step_memory.hpp>

#include "support/optimizer_rig.hpp"
#include "support/thread_backend.hpp"

namespace {

using namespace scape::testing;

constexpr int steps = 20;

std::vector<float> train(
    scape::thread_communicator& comm, scape::layout const& layout, double density,
    std::vector<float> weights,
    std::function<void(std::span<float>, std::span<float>)> const& forward_and_backward) {
  std::vector<float> gradient(weights.size());
  scape::host_buffer const scratch(
      std::max({scape::partitioned_topk_mask_bytes<scape::host_context>(layout),
                scape::lagged_mask_allgather<scape::thread_communicator>::scratch_bytes(layout),
                scape::step_memory<scape::host_context>::scratch_bytes(layout)}));
  scape::host_context const ctx{scratch.bytes()};
#include "own_optimizer_3.inc"
  CHECK(std::ranges::count(std::span(residual).subspan(1400), 0.0F) == 100);  // frozen
  return weights;
}

namespace manual {
#include "own_optimizer_1.inc"  // its headers are included above
}

}  // namespace

TEST_CASE("the documentation's optimizer of one's own converges") { CHECK(manual::main() == 0); }

TEST_CASE("the documentation's whole-tensor shards") {
#include "own_optimizer_2.inc"
  CHECK(layout.begin(1) == 600);
}

TEST_CASE("the documentation's step through the five primitives") {
  scape::run_threads(2, [](scape::thread_communicator& comm) {
    std::vector<float> weights(1280), gradient(1280, 1);
    for (std::size_t i = 0; i < gradient.size(); i += 10) gradient[i] = -4;
#include "primitives_1.inc"
#include "primitives_2.inc"
    CHECK(words == std::vector<scape::mask_word>{0b01010});
    CHECK(packed == std::vector<float>{-3, 2});
#include "primitives_3.inc"
#include "primitives_4.inc"
    std::vector<scape::mask_word> expected(mask.size());
    scape::pack_global_mask(
        ctx, layout, [](std::int64_t i) { return i % 10 == 0; }, expected);
    CHECK(std::ranges::equal(mask, expected));
#include "primitives_5.inc"
    CHECK(sums == std::vector<float>(64, -1));  // each rank's -0.4 is quantized to -0.5
    CHECK(residual[0] == coefficient * -4 + 0.5F);
    CHECK(residual[1] == coefficient);
#include "primitives_6.inc"
    for (double const weight : updated) CHECK(weight * 1000 == doctest::Approx(1));  // one lr
    CHECK(age[0] == 0);
    CHECK(age[1] == 1);
  });
}

TEST_CASE("the collectives of the documentation") {
  scape::run_threads(2, [](scape::thread_communicator& comm) {
    std::vector<float> gradient(1000, 1);
#include "collectives_1.inc"
    CHECK(std::ranges::count(gradient, 2.0F) == 100);
    CHECK(gradient[990] == 2);

    std::vector<float> weights(1000);
#include "collectives_2.inc"
    CHECK(std::ranges::count(weights, -0.3125F) == 100);
    CHECK(std::ranges::count(weights, 0.0F) == 900);
    CHECK(error[comm.rank() == 0 ? 0 : 8] == -0.3F + 0.3125F);  // shard 1 starts at 512

    struct bucket {
      scape::layout layout;
      scape::send_plan plan;
      std::vector<scape::mask_word> mask;
      std::vector<float> sums;
      std::vector<float> gradient = std::vector<float>(1000), residual = gradient;
      scape::host_buffer scratch{
          scape::sparse_reduce_scatter_bytes(layout, plan, scape::wire::float4)};
    };
    std::vector<float> const own(at(plan.counts[at(comm.rank())]));
    bucket buckets[] = {{layout, plan, mask, own}, {layout, plan, mask, own}};
    auto const backward = [](auto& g) { std::ranges::fill(g, 4.0F); };
#include "collectives_3.inc"
    for (auto const& b : buckets) CHECK(b.sums == std::vector<float>(own.size(), 8));
  });
}

TEST_CASE("an optimizer made of the primitives") {
  for (int const ranks : {1, 3}) {
    scape::layout const layout(
        1500, ranks,
        {{.offset = 0, .length = 1400},
         {.offset = 1400, .length = 100, .policy = scape::span_policy::frozen}});
    scape::run_threads(ranks, [&](scape::thread_communicator& comm) {
      auto const gradient_at = [&](int t) {
        auto gradient = normal_gradient(4, comm.rank(), t, 1500);
        std::fill(gradient.begin() + 1400, gradient.end(), std::numeric_limits<float>::quiet_NaN());
        return gradient;
      };
      for (double const density : {1.0, 0.1}) {
        int t = 0;
        auto const weights = train(comm, layout, density, initial_weights(1500), [&](auto, auto g) {
          std::ranges::copy(gradient_at(t++), g.begin());
        });
        auto const hash =
            scape::detail::hash_of<scape::host_context>("test", std::as_bytes(std::span(weights)));
        auto const hashes = scape::gather(scape::host_context{}, comm, hash);
        CHECK(std::ranges::count(hashes, hash) == ranks);
        if (density < 1) continue;
        scape::sparse_optimizer_options o;
        o.density = 1;
        o.ramp_steps = 0;
        o.lag = 0;
        optimizer_rig<thread_backend, scape::adamw> r(comm, layout, o);
        for (int s = 0; s < steps; ++s) {
          r.step(gradient_at(s), {.lr = 1e-3F, .weight_decay = 0.1F});
        }
        CHECK(same_bits(r.current_weights(), weights));
      }
    });
  }
}
