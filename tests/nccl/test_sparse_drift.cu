// SPDX-License-Identifier: Apache-2.0
// The drift check on devices, where it must neither wait nor keep a step out of a graph.
#include <scape/hierarchy/nccl.hpp>

#include <doctest/doctest.h>

#include <scape/scape.cuh>

#include "cases/drift.hpp"
#include "cases/rule_decay.hpp"
#include "support/captured_graph.cuh"
#include "support/runtime_calls.hpp"

namespace scape::testing::drifts {
namespace {

using device_run = run<nccl_backend, nccl_communicator>;

TEST_CASE("the step that hashes the weights takes one more launch, and no wait or allocation") {
  nccl_backend::ranks(2, [](auto& comm) {
    device_run r(comm, variants()[1]);
    r.train(detail::weight_hash_interval - 1);
    auto const launches = [&] {
      auto const before = calls_of_thread;
      r.enqueue();
      CHECK(calls_of_thread.waits == before.waits);
      CHECK(calls_of_thread.reads == before.reads);
      CHECK(calls_of_thread.allocations == before.allocations);
      return calls_of_thread.launches - before.launches;
    };
    auto const usual = launches();
    CHECK(launches() == usual + 1);
    r.opt.synchronize();
  });
}

TEST_CASE("ranks that replay a graph are compared too") {
  if (!nccl_backend::has_ranks(2)) return;
  for (bool const edits : {false, true}) {
    warning_log const log;
    nccl_backend::ranks(2, [&](auto& comm) {
      device_run r(comm, variants()[1]);
      r.train_and_wait(2);
      if (edits && comm.rank() == 1) r.weights[0] += 1;
      captured_graph const graph(r.opt.context().stream, [&] { r.enqueue(); });
      for (int t = 0; t < detail::weight_hash_interval; ++t) {
        graph.launch();
        r.opt.replayed();
      }
      r.opt.synchronize();
      if (edits) CHECK(rejects([&] { return r.opt.slot(); }, {of_weights}));
    });
    CHECK(steady_warnings() == (edits ? 2 : 0));
    CHECK(log.count(of_weights) == steady_warnings());
  }
}

}  // namespace
}  // namespace scape::testing::drifts
