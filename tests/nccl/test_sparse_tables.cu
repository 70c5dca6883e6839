// SPDX-License-Identifier: Apache-2.0
// Tables of tensors on devices, where kernels read a copy of the table.
#include <scape/optim/sparse_optimizer.cuh>

#include <doctest/doctest.h>

#include <cstdint>
#include <span>
#include <vector>

#include "cases/tensor_tables.hpp"
#include "support/captured_graph.cuh"

namespace scape::testing::tensor_tables {
namespace {

TEST_CASE("a graph keeps the addresses that it was captured with") {
  nccl_backend::ranks(1, [](auto& comm) {
    std::vector<parameter_span> spans(500);  // more than one launch writes
    for (std::int64_t n = 0; auto& span : spans) n = (span.offset = n) + (span.length = 2);
    layout const l(1000, 1, spans);
    sparse_optimizer_options const o{.ramp_steps = 0, .max_norm = 1};
    optimizer_rig<nccl_backend, adams> flat(comm, l, o), apart(comm, l, o);
    auto weights = rounded<nccl_backend, bfloat16>(initial_weights(l.size())), memory = weights;
    auto const backwards = [&](auto& all) {
      std::vector<decltype(std::span(all))> table;
      table.reserve(spans.size());
      for (auto const& span : spans)
        table.push_back(std::span(all).subspan(at(998 - span.offset), 2));
      return table;
    };
    auto const tensors = backwards(memory);
    for (std::size_t i = 0; i < weights.size(); ++i) tensors[i / 2][i % 2] = weights[i];
    std::vector<nccl_backend::vector<float>> gradients;
    gradients.reserve(2);
    for (int t = 0; t < 2; ++t) {
      gradients.push_back(rounded<nccl_backend, float>(normal_gradient(9, 0, t, l.size())));
    }
    auto const enqueue = [&](int g) {
      apart.optimizer.step(apart.ctx, tensors, backwards(gradients[at(g)]));
    };
    auto const expect_step_with = [&](int g) {
      apart.optimizer.synchronize(apart.ctx);
      auto const gradient = rounded<nccl_backend, float>(joined(l, backwards(gradients[at(g)])));
      flat.optimizer.step(flat.ctx, weights, gradient);
      CHECK(apart.saved() == flat.saved());
      CHECK(same_bits(joined(l, tensors), joined(l, split<host_backend, bfloat16>(l, weights))));
    };
    while (!apart.optimizer.settled()) {
      enqueue(0);
      expect_step_with(0);
    }
    REQUIRE(apart.optimizer.slots() == 1);
    captured_graph const graph(apart.ctx.stream, [&] { enqueue(1); });
    for (int round = 0; round < 2; ++round) {
      graph.launch();
      apart.optimizer.replayed();
      expect_step_with(1);
      enqueue(0);  // the second time, the host's table is unchanged and the device's is not
      expect_step_with(0);
    }
  });
}

}  // namespace
}  // namespace scape::testing::tensor_tables
