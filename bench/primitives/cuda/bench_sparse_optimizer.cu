// SPDX-License-Identifier: Apache-2.0

//! @file
//! Whole steps over all devices, a thread for each. Steps follow each other on the stream, and the
//! time is their mean on the slowest rank. Their number is fixed, as ranks that chose it themselves
//! would wait for each other for ever.

#include <algorithm>
#include <barrier>
#include <cstdint>
#include <functional>
#include <numeric>
#include <span>
#include <thread>
#include <vector>

#include <benchmark/benchmark.h>

#include <scape/comm/nccl.hpp>
#include <scape/optim/adams.hpp>
#include <scape/optim/sparse_optimizer.cuh>

#include "support/device_data.cuh"
#include "support/event_timer.cuh"

namespace {

using namespace scape::bench;

std::vector<int> devices() {
  int count = 0;
  check(cudaGetDeviceCount(&count), "cudaGetDeviceCount");
  std::vector<int> all(static_cast<std::size_t>(from_environment("SCAPE_BENCH_RANKS", count)));
  std::iota(all.begin(), all.end(), 0);
  return all;
}

void step(benchmark::State& state, double density, scape::wire format) {
  auto comms = scape::nccl_communicator::all(devices());
  auto const size = static_cast<int>(comms.size());
  auto const calls = from_environment("SCAPE_BENCH_CALLS", 20);
  scape::layout const layout(elements(), size);
  scape::sparse_optimizer_options const options{
      .density = density, .ramp_steps = 0, .format = format, .master_weights = false};
  std::barrier<> everyone(size);
  std::vector<double> seconds(comms.size());
  std::int64_t bytes = 0;
  auto const body = [&](scape::nccl_communicator& comm) {
    check(cudaSetDevice(comm.device()), "cudaSetDevice");
    using optimizer = scape::sparse_optimizer<scape::adams, scape::nccl_communicator>;
    scape::device_buffer const storage(optimizer::storage_bytes(layout, options));
    scape::device_buffer const scratch(optimizer::scratch_bytes(layout, options));
    scape::cuda_stream const stream;
    scape::cuda_context const ctx(stream.get(), scratch.bytes());
    random_array<float> const weights(ctx, layout.size(), 1), gradient(ctx, layout.size(), 2);
    optimizer opt(comm, layout, options, storage.bytes());
    event_timer timer(stream.get());
    everyone.arrive_and_wait();  // to allocate may take until no device runs a collective
    auto const run = [&](std::int64_t steps) {
      for (std::int64_t i = 0; i < steps; ++i) opt.step(ctx, weights.span(), gradient.span());
    };
    run(8);  // past the first mask, and until the hint of the top-k follows
    seconds[static_cast<std::size_t>(comm.rank())] =
        timer.seconds_of([&] { run(calls); }) / static_cast<double>(calls);
    comm.synchronize(ctx);
    if (comm.rank() == 0) bytes = opt.report(ctx).bytes.total();
    everyone.arrive_and_wait();
  };
  for (auto _ : state) {
    std::vector<std::jthread> threads;
    for (auto& comm : comms) threads.emplace_back(body, std::ref(comm));
    threads.clear();
    state.SetIterationTime(std::ranges::max(seconds));
  }
  state.counters["ranks"] = size;
  state.counters["received"] = static_cast<double>(bytes);
}

}  // namespace

BENCHMARK_CAPTURE(step, dense_fp32, 1, scape::wire::float32)->Iterations(1)->UseManualTime();
BENCHMARK_CAPTURE(step, dense_bf16, 1, scape::wire::bfloat16)->Iterations(1)->UseManualTime();
BENCHMARK_CAPTURE(step, sparse_10, 0.1, scape::wire::float4)->Iterations(1)->UseManualTime();
BENCHMARK_CAPTURE(step, sparse_4, 0.04, scape::wire::float4)->Iterations(1)->UseManualTime();
