// SPDX-License-Identifier: Apache-2.0

//! @file
//! The collectives between threads, against the thread communicator's own dense operations.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <thread>
#include <vector>

#include <scape/comm/threads.hpp>

#include "collectives/measure.hpp"
#include "collectives/sweep.hpp"

namespace {

using namespace scape::bench;

struct thread_backend : host_memory {
  explicit thread_backend(scape::thread_communicator& own)
      : comm(own), counts(static_cast<std::size_t>(own.size())) {}

  void reduce_scatter(std::span<float const> send, std::span<float> recv) {
    std::ranges::fill(counts, std::ssize(recv));
    comm.reduce_scatter({}, send, recv, counts, std::plus<>()).wait({});
  }
  void all_reduce(std::span<float const> send, std::span<float> recv) {
    comm.all_reduce({}, send, recv, std::plus<>()).wait({});
  }
  void all_gather(std::span<std::byte const> send, std::span<std::byte> recv) {
    std::ranges::fill(counts, std::ssize(send));
    comm.all_gather({}, send, recv, counts).wait({});
  }

  scape::thread_communicator& comm;
  std::vector<std::int64_t> counts;
};

measurement measure(bench_case const& c) {
  measurement result;
  scape::run_threads(c.ranks, [&](scape::thread_communicator& comm) {
    thread_backend backend(comm);
    auto const all = rank_run(backend, comm, c).measure();
    if (comm.rank() == 0) result = all;
  });
  return result;
}

}  // namespace

int main(int argc, char** argv) {
  // NOLINTNEXTLINE(clang-analyzer-cplusplus.NewDeleteLeaks): the registry owns the benchmarks
  return bench_main(argc, argv, [] {
    auto const cores = static_cast<int>(std::thread::hardware_concurrency());
    return run_sweep("threads", rank_counts(std::clamp(cores, 2, 8)), measure);
  });
}
