// SPDX-License-Identifier: Apache-2.0
//! Runs the examples of docs/cpp/primitives.md and docs/cpp/extending.md.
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

#include "support/optimizer_rig.hpp"
#include "support/thread_backend.hpp"

namespace {

using namespace scape::testing;

namespace manual {
#include "extending_2.inc"  // its headers are included above
}

}  // namespace

TEST_CASE("the documentation's optimizer of one's own converges") { CHECK(manual::main() == 0); }

TEST_CASE("the documentation's whole-tensor shards") {
#include "extending_3.inc"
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
    std::ranges::copy(gradient, b.residual.begin());
#include "primitives_3.inc"
    std::ranges::fill(b.residual, 0.0F);
#include "primitives_4.inc"
    std::vector<scape::mask_word> expected(mask.size());
    scape::pack_global_mask(
        ctx, layout, [](std::int64_t i) { return i % 10 == 0; }, expected);
    CHECK(std::ranges::equal(mask, expected));
#include "primitives_5.inc"
    CHECK(b.sums.size() == 64);
    CHECK(std::ranges::count(b.sums, -1.0F) == 64);  // each rank's -0.4 is quantized to -0.5
    CHECK(b.residual[0] == schedule.gradient_coefficient() * -4 + 0.5F);
    CHECK(b.residual[1] == schedule.gradient_coefficient());
#include "primitives_6.inc"
    for (double const weight : b.updated) CHECK(weight * 1000 == doctest::Approx(1));  // one lr
    CHECK(b.state.age[0] == 0);
    CHECK(b.state.age[1] == 1);
  });
}

TEST_CASE("the collectives of the documentation") {
  scape::run_threads(2, [](scape::thread_communicator& comm) {
    std::vector<float> gradient(1000, 1);
#include "primitives_7.inc"
    CHECK(std::ranges::count(gradient, 2.0F) == 100);
    CHECK(gradient[990] == 2);

    std::vector<float> weights(1000);
#include "primitives_8.inc"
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
#include "primitives_9.inc"
    for (auto const& b : buckets) CHECK(b.sums == std::vector<float>(own.size(), 8));
  });
}
