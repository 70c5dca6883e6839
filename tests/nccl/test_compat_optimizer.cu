// SPDX-License-Identifier: Apache-2.0
// c2d1980's optimizer API on streams.
#include <scape/optim/dense_optimizer.cuh>

#include <doctest/doctest.h>

#include <cstddef>
#include <span>
#include <vector>

#include "cases/compat_optimizer.hpp"
#include "nccl/hierarchical.cuh"  // shares this program's kernels, which compile slowly
#include "nccl/owned_memory.cuh"  // likewise
#include "support/nccl_backend.cuh"
#include "support/raises.hpp"

namespace {

using namespace scape;
using namespace scape::testing;
using optimizer = sparse_optimizer<adamw, nccl_communicator>;
using rig = compat_rig<nccl_backend, optimizer>;

void check(cudaError_t error) { detail::check_cuda(error, "test", "a call"); }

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
