// SPDX-License-Identifier: Apache-2.0
//! @file
//! What docs/cpp/trainer.md says of skipping by the mean gradient's norm, and the memory beside
//! ZeRO-1 in docs/cpp/optimizer.md.

#include <doctest/doctest.h>

#include <cmath>
#include <cstddef>
#include <cstdint>
#include <random>
#include <span>
#include <vector>

#include <scape/comm/threads.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/make_optimizer.hpp>

namespace scape::testing::porting {
namespace {

using optimizer = sparse_optimizer<adamw, thread_communicator>;

void finish_unless_above(double limit, optimizer& opt, host_context const& ctx,
                         std::span<float> weights){
#include "trainer_3.inc"
}

//! The skipped steps of 40, of which step 20 has a spike on one rank. A usual norm is about 0.4.
std::int64_t skipped_after_a_spike(thread_communicator& comm, double density, wire format) {
  constexpr std::int64_t n = 1024;
  auto opt = make_optimizer<adamw>(
      comm, layout(n, comm.size()),
      {.density = density, .ramp_steps = 0, .max_norm = 10, .format = format, .buckets = 2});
  std::mt19937 random(static_cast<unsigned>(comm.rank()));
  std::vector<float> weights(n), gradient(n);
  for (int step = 0; step < 40; ++step) {
    bool const spike = step == 20 && comm.rank() == 1;
    for (auto& g : gradient) g = (random() % 2 == 0 ? 0.02F : -0.02F) * (spike ? 1e4F : 1);
    auto const before = weights;
    opt.add_gradient(0, std::span<float const>(gradient));
    finish_unless_above(1, opt, opt.context(), weights);
    if (step <= 20) CHECK((weights == before) == (step == 20));
  }
  return opt.report().skipped_steps;
}

TEST_CASE("a skip by the mean's norm drops a spike only where there is no error feedback") {
  run_threads(2, [](thread_communicator& comm) {
    CHECK(skipped_after_a_spike(comm, 1, wire::float32) == 1);
    CHECK(skipped_after_a_spike(comm, 0.1, wire::float4) > 10);  // of the 20 that are left
  });
}

TEST_CASE("state and scratch for GPT-2's 124 M parameters, in MiB") {
  auto const mib = [](int buckets, wire residual) {
    sparse_optimizer_options const o{
        .ramp_steps = 0, .buckets = buckets, .residual_format = residual};
    std::vector<std::int64_t> sizes;
    for (int const ranks : {2, 8, 64}) {
      layout const l(124'475'904, ranks);
      auto const bytes = optimizer::storage_bytes(l, o) + optimizer::scratch_bytes(l, o);
      sizes.push_back(std::llround(static_cast<double>(bytes) / (1 << 20)));
    }
    return sizes;
  };
  CHECK(mib(0, wire::float32) == std::vector<std::int64_t>{1448, 819, 635});
  CHECK(mib(16, wire::float32) == std::vector<std::int64_t>{1435, 828, 651});
  CHECK(mib(16, wire::bfloat16) == std::vector<std::int64_t>{1198, 591, 414});
}

}  // namespace
}  // namespace scape::testing::porting
