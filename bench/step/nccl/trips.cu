// SPDX-License-Identifier: Apache-2.0
//! @file
//! One rank of trips.sh: `nccl_trips ID_FILE RANK RANKS LONGEST_ROUND_TRIP_MS`. For each kind of
//! step, rank 0 prints the buckets, the delay, and the median milliseconds beyond the compute.

#include <algorithm>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <exception>
#include <filesystem>
#include <fstream>
#include <span>
#include <stdexcept>
#include <string>
#include <thread>
#include <vector>

#include <scape/comm/nccl.hpp>
#include <scape/detail/base/stopwatch.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/make_optimizer.cuh>

namespace {

constexpr std::int64_t n = 4096;  // so that only latency counts

ncclUniqueId shared_id(std::string const& file, int rank) {
  ncclUniqueId id = {};
  if (rank == 0) {
    id = scape::nccl_unique_id();
    std::ofstream(file + ".new").write(id.internal, sizeof(id));
    std::filesystem::rename(file + ".new", file);
  }
  auto const read = [&] { return std::ifstream(file).read(id.internal, sizeof(id)).good(); };
  if (!scape::detail::poll_for(std::chrono::minutes(1), read))
    throw std::runtime_error("rank 0 has not written " + file);
  return id;
}

//! The compute is a sleep before the whole gradient, so no backward pass hides a bucket.
double waited_ms(scape::nccl_communicator& comm, int buckets, int delay, int compute_ms) {
  scape::cuda_stream const stream;
  scape::device_buffer const memory(2 * n * sizeof(float));
  std::span const both(reinterpret_cast<float*>(memory.bytes().data()), 2 * n);
  cudaMemsetAsync(both.data(), 0x3c, both.size_bytes(), stream.get());  // about 0.01
  auto const weights = both.first(n), gradient = both.last(n);
  auto opt = scape::make_optimizer<scape::adamw>(
      comm, scape::layout(n, comm.size()),
      {.density = 0.1, .ramp_steps = 0, .max_norm = 1, .buckets = buckets, .delay = delay},
      stream.get());
  opt.set_arguments({.lr = 0.01F});
  std::vector<double> times(4);  // of pairs, since ranks may alternate between short and long steps
  scape::detail::stopwatch clock;
  for (auto& time : times) {
    for (int step = 0; step < 2; ++step) {
      std::this_thread::sleep_for(std::chrono::milliseconds(compute_ms));
      if (buckets > 0) opt.add_gradient(0, gradient);
      buckets > 0 ? opt.finish_step(weights) : opt.step(weights, gradient);
      comm.synchronize(opt.context());
    }
    time = clock.lap() / 2 - compute_ms;
  }
  opt.synchronize();
  std::sort(times.begin() + 1, times.end());  // the first pair compares the ranks
  return times[2];
}

}  // namespace

int main(int argc, char** argv) try {
  if (argc != 5) throw std::runtime_error("start it with bench/step/nccl/trips.sh");
  int const rank = std::stoi(argv[2]), round_trip = std::stoi(argv[4]);
  scape::detail::check_cuda(cudaSetDevice(rank), "nccl_trips", "cudaSetDevice");
  scape::nccl_communicator comm(shared_id(argv[1], rank), rank, std::stoi(argv[3]));
  for (int const delay : {0, 1}) {
    for (int const buckets : {0, 1, 8}) {
      // Enough to hide the mask, or with a delay the whole step.
      auto const ms = waited_ms(comm, buckets, delay, (1 + 3 * delay) * round_trip);
      if (rank == 0) std::printf("%d %d %.1f\n", buckets, delay, ms);
    }
  }
} catch (std::exception const& e) {
  std::fprintf(stderr, "%s\n", e.what());
  return 1;
}
