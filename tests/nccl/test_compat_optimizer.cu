// SPDX-License-Identifier: Apache-2.0
// The optimizer API of release 0.2a on streams.
#include <scape/optim/dense_optimizer.cuh>

#include <doctest/doctest.h>

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <span>
#include <vector>

#include "compat/cases/compat_optimizer.hpp"
#include "compat/cases/observing_adamw.hpp"
#include "support/nccl_backend.cuh"
#include "support/raises.hpp"
#include "support/thread_backend.hpp"

namespace {

using namespace scape;
using namespace scape::testing;
using optimizer = sparse_optimizer<adamw, nccl_communicator>;
using rig = compat_rig<nccl_backend, optimizer>;

void check(cudaError_t error) { detail::check_cuda(error, "test", "a call"); }

//! Rank 0's master weights and the model's, after steps on two ranks with 16-bit weights.
struct mixed_precision {
  std::vector<float> master, weights;
};

template <class Backend, class Wire, class Weight>
mixed_precision trained_with_master_weights() {
  using half_optimizer = sparse_optimizer<adamw, typename Backend::communicator, Wire>;
  auto o = sparse_optimizer_options::staleness_aware(0.1);
  o.master_weights = true;
  mixed_precision result;
  Backend::ranks(2, [&](auto& comm) {
    compat_rig<Backend, half_optimizer> r(comm, o);
    typename Backend::template vector<Weight> weights(r.weights.size(), Weight(0.5F));
    for (int t = 0; t < 4; ++t) {
      r.make_gradient(t);
      r.optimizer.step(r.ctx, std::span(weights), std::span<float const>(r.gradient),
                       {.lr = 0.05F});
      r.optimizer.synchronize(r.ctx);
    }
    auto const master = r.optimizer.master_weights();
    CHECK(std::ssize(master) == r.model.shard_size(comm.rank()));
    if (comm.rank() != 0) return;
    result.master.assign(master.begin(), master.end());
    for (auto const weight : weights) result.weights.push_back(static_cast<float>(weight));
  });
  return result;
}

}  // namespace

TEST_CASE("options, rules and statistics give the masks, weights and reports of c2d1980") {
  if (!nccl_backend::has_ranks(2)) return;
  check_recorded_options<nccl_backend>();
  check_recorded_user_types<nccl_backend>(std::span<std::byte>());
}

TEST_CASE("a step with c2d1980's options replays from a graph") {
  auto o = sparse_optimizer_options::staleness_aware(0.1);
  o.statistic = statistic_kind::random;
  o.unmasked = unmasked_moment::decay;
  o.statistics = true;
  nccl_backend::ranks(1, [&](nccl_communicator& comm) {
    rig eager(comm, o), r(comm, o);
    eager.step(0);
    r.step(0);
    CHECK(r.optimizer.steps(r.ctx) == 1);  // synchronizes, as a capture requires
    cudaGraph_t graph = nullptr;
    cudaGraphExec_t executable = nullptr;
    check(cudaStreamBeginCapture(r.ctx.stream, cudaStreamCaptureModeThreadLocal));
    r.optimizer.step(r.ctx, r.weights, r.gradient);
    check(cudaStreamEndCapture(r.ctx.stream, &graph));
    check(cudaGraphInstantiate(&executable, graph, 0));
    for (int t = 1; t < 5; ++t) {
      auto const expected = eager.step(t);
      r.make_gradient(t);
      check(cudaGraphLaunch(executable, r.ctx.stream));
      r.optimizer.replayed();
      CHECK(r.optimizer.report(r.ctx).mask_overlap == expected.mask_overlap);
    }
    check(cudaGraphExecDestroy(executable));
    check(cudaGraphDestroy(graph));
    CHECK(same_bits(r.weights, eager.weights));
    CHECK(r.optimizer.skipped_steps(r.ctx) == 0);
    std::vector<float> residual(r.weights.size());
    r.optimizer.copy_residual(r.ctx, residual);
    CHECK(same_bits(residual, eager.optimizer.residual()));
  });
}

TEST_CASE("the __half wire format and master weights have the host's bits") {
  if (!nccl_backend::has_ranks(2)) return;
  auto const got = trained_with_master_weights<nccl_backend, __half, __half>();
  auto const want = trained_with_master_weights<thread_backend, float16, float16>();
  CHECK(same_bits(got.master, want.master));
  CHECK(same_bits(got.weights, want.weights));
  auto const as_bfloat16 = trained_with_master_weights<nccl_backend, __nv_bfloat16, __half>();
  CHECK(got.master != as_bfloat16.master);

  float rounding = 0, change = 0;
  for (std::size_t i = 0; i < got.master.size(); ++i) {
    rounding = std::max(rounding, std::abs(got.master[i] - got.weights[i]));
    change = std::max(change, std::abs(got.master[i] - 0.5F));
  }
  CHECK(change > 0.05F);
  CHECK(rounding > 0);
  CHECK(rounding < 1e-3F);
  nccl_backend::ranks(1, [](nccl_communicator& comm) {
    rig r(comm, sparse_optimizer_options::staleness_aware(0.1));
    CHECK(r.optimizer.master_weights().empty());
  });
}

TEST_CASE("sizes and refusals on streams") {
  layout const l(1000, 1);
  CHECK(optimizer::pinned_bytes(l, {}) == 0);
  CHECK(optimizer::pinned_bytes(l, {.offload_residual = true}) == optimizer::residual_bytes(l));
  CHECK(sparse_optimizer<adamw, nccl_communicator, __nv_bfloat16>::scratch_bytes(l, {}) ==
        optimizer::scratch_bytes(l, {.format = wire::bfloat16}));
  nccl_backend::ranks(1, [](nccl_communicator& comm) {
    sparse_optimizer_options const o{.ramp_steps = 0, .check_agreement = true};
    CHECK(rejects([&] { rig const r(comm, o); }, {"check_agreement", "host"}));
  });
}
