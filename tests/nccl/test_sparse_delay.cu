// SPDX-License-Identifier: Apache-2.0
// A delayed step on devices, where it runs on a stream of its own.
#include <scape/hierarchy/nccl.hpp>

#include <doctest/doctest.h>

#include <atomic>
#include <chrono>
#include <cstdint>
#include <cstdlib>
#include <thread>

#include <scape/scape.cuh>

#include "cases/adaptive.hpp"
#include "cases/delay.hpp"
#include "cases/step_times.hpp"
#include "support/raises.hpp"
#include "support/runtime_calls.hpp"
#include "support/warning_log.hpp"

namespace scape::testing::delays {
namespace {

using device_trainer = trainer<nccl_backend, nccl_communicator>;

TEST_CASE("neither the host nor the trainer's stream waits for a delayed step") {
  for (int const count : {0, 3}) {
    std::atomic<bool> passed = false;
    nccl_backend::ranks(2, [&](auto& comm) {
      auto const l = buckets::model_layout(2);
      device_trainer r(comm, l, {.ramp_steps = 1, .max_norm = 30, .buckets = count, .delay = 1});
      for (int t = 0; t < 3; ++t) r.step();
      r.opt.synchronize();
      for (int i = 0; comm.rank() == 1 && !passed && i < 3000; ++i)
        std::this_thread::sleep_for(std::chrono::milliseconds(10));
      CHECK(passed == (comm.rank() == 1));
      auto const before = calls_of_thread;
      r.enqueue();
      CHECK(calls_of_thread.waits == before.waits);
      CHECK(calls_of_thread.reads == before.reads);
      CHECK(calls_of_thread.allocations == before.allocations);
      if (count > 0)
        buckets::add_tensors(r.opt, r.opt.context(), r.gradient, buckets::backwards(l), false);
      CHECK(r.opt.report().step == 2);  // waits for the stream
      passed = true;
      r.step();
      r.opt.synchronize();
    });
  }
}

TEST_CASE("the devices' clocks name the rank that slept") {
  nccl_backend::ranks(2, [](auto& comm) { step_times::check_sleeping_rank<nccl_backend>(comm); });
}

TEST_CASE("a density that follows the link survives a skipped step, a restart and a regroup") {
  regroups::witness all;
  nccl_backend::ranks(2, [&](auto& comm) {
    adaptive::check_replay<nccl_backend>(comm, buckets::model_layout(2), adaptive::options_with(0));
    adaptive::check_real_times<nccl_backend>(comm, /*buckets=*/2, all);
  });
}

TEST_CASE("a delayed step works on an offloaded residual") {
  nccl_backend::ranks(1, [](auto& comm) {
    auto v = variants(3)[0];
    v.options.offload_residual = true;
    check_against_serial<nccl_backend>(comm, buckets::model_layout(1), v);
    v.options.ramp_steps = 1;
    check_resume<nccl_backend>(comm, delayed(v.options));
  });
}

TEST_CASE("short shards' loaded changes are applied before the next agreement takes their memory") {
  nccl_backend::ranks(4, [](auto& comm) {
    check_resume<nccl_backend>(comm, delayed({.ramp_steps = 1, .max_norm = 30, .buckets = 2}));
  });
}

TEST_CASE("rank 0 warns once that NCCL's implicit launch order defeats the delay") {
  constexpr auto name = "NCCL_LAUNCH_ORDER_IMPLICIT";
  if (!has_devices(2)) return;
  for (auto const* const value : {"0", "1"}) {  // NCCL itself keeps the first value
    warning_log const log;
    setenv(name, value, 1);
    nccl_backend::ranks(2, [&](auto& comm) {
      device_trainer r(comm, buckets::model_layout(2), {.ramp_steps = 0, .delay = 1});
      for (int t = 0; t < 2; ++t) r.step();
    });
    unsetenv(name);
    CHECK(warning_log::count(name) == (*value == '1' ? 1 : 0));
  }
}

TEST_CASE("rank 0 warns once if delayed steps wait long for another machine") {
  if (!has_devices(2)) return;
  for (std::uint64_t const other_machine : {0U, 1U}) {
    warning_log const log;
    nccl_backend::ranks(2, [&](auto& comm) {
      device_trainer r(comm, buckets::model_layout(2),
                       {.ramp_steps = 0, .delay = 1, .delay_start = 1});
      r.step();  // The first step finds the machines.
      std::uint64_t const machines[] = {0, other_machine};
      scape::detail::hints<nccl_communicator>::set_machines(comm, machines);
      for (int t = 0; t < 10; ++t) {
        if (comm.rank() == 1) std::this_thread::sleep_for(std::chrono::milliseconds(300));
        r.step();
        r.opt.synchronize();
      }
    });
    CHECK(warning_log::count("host_staged_communicator") == (other_machine == 0 ? 0 : 1));
  }
}

TEST_CASE("a delayed step refuses to be captured") {
  nccl_backend::ranks(1, [](auto& comm) {
    device_trainer r(comm, buckets::model_layout(1), {.ramp_steps = 0, .delay = 1});
    for (int t = 0; t < 2; ++t) r.step();
    auto* const stream = r.opt.context().stream;
    cudaGraph_t graph = nullptr;
    REQUIRE(cudaStreamBeginCapture(stream, cudaStreamCaptureModeThreadLocal) == cudaSuccess);
    CHECK(rejects([&] { r.enqueue(); }, {"delay", "cannot be captured"}));
    REQUIRE(cudaStreamEndCapture(stream, &graph) == cudaSuccess);
    cudaGraphDestroy(graph);
    r.step();
  });
}

}  // namespace
}  // namespace scape::testing::delays
