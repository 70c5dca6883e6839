// SPDX-License-Identifier: Apache-2.0
// Damping on devices.

#include <scape/hierarchy/nccl.hpp>
#include <scape/scape.cuh>

#include "cases/boost.hpp"
#include "cases/damped_passes.hpp"
#include "cases/damping.hpp"
#include "cases/message_memory.hpp"
#include "cases/micro_batches.hpp"
#include "cases/rate_falls.hpp"
#include "cases/rate_jumps.hpp"
#include "cases/shares.hpp"
#include "cases/updates.hpp"
#include "cases/warm_up.hpp"
#include "support/raises.hpp"
#include "support/runtime_calls.hpp"

namespace scape::testing::damping {
namespace {

using device_trainer = delays::trainer<nccl_backend, nccl_communicator>;

TEST_CASE("the host does not wait for bases") {
  nccl_backend::ranks(2, [](auto& comm) {
    for (int const delay : {0, 1}) {
      device_trainer r(comm, matrix_layout(2),
                       {.buckets = 2 * delay, .delay = delay, .damping = 1});
      for (int t = 0; t < 2; ++t) r.step();
      auto const before = calls_of_thread;
      for (int t = 0; t < 2; ++t) r.enqueue();
      CHECK(calls_of_thread.waits == before.waits);
      CHECK(calls_of_thread.reads == before.reads);
      CHECK(calls_of_thread.allocations == before.allocations);
      r.opt.synchronize();
    }
  });
}

TEST_CASE("a damped step refuses to be captured") {
  nccl_backend::ranks(1, [](auto& comm) {
    device_trainer r(comm, matrix_layout(1), {.damping = 1});
    for (int t = 0; t < 2; ++t) r.step();
    r.opt.synchronize();
    CHECK_FALSE(r.opt.settled());
    auto* const stream = r.opt.context().stream;
    cudaGraph_t graph = nullptr;
    REQUIRE(cudaStreamBeginCapture(stream, cudaStreamCaptureModeThreadLocal) == cudaSuccess);
    CHECK(rejects([&] { r.enqueue(); }, {"damping", "cannot be captured"}));
    REQUIRE(cudaStreamEndCapture(stream, &graph) == cudaSuccess);
    cudaGraphDestroy(graph);
  });
}

}  // namespace
}  // namespace scape::testing::damping
