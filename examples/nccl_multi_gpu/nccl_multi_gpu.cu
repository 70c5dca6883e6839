// SPDX-License-Identifier: Apache-2.0
// GPUs fit a noisy quadratic together: dense, then sending 10 % and 4 % of all gradients and
// weights in each step.
#include <cuda_runtime.h>
#include <thrust/device_vector.h>

#include <algorithm>
#include <atomic>
#include <barrier>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <exception>
#include <filesystem>
#include <fstream>
#include <functional>
#include <memory>
#include <stdexcept>
#include <string>
#include <thread>
#include <vector>

#include <scape/comm/nccl.hpp>
#include <scape/context/cuda.hpp>
#include <scape/optim/adams.hpp>
#include <scape/optim/sparse_optimizer.cuh>

#include "support/device.cuh"
#include "support/files.hpp"
#include "support/options.hpp"

namespace {

struct settings {
  std::int64_t n = std::int64_t{1} << 20;
  std::int64_t steps = 500;
  bool graph = false, offload = false;
  int rank = 0, size = 0;  // size 0: all ranks are threads of this process
  std::string id_file;
};

void check(cudaError_t code, char const* what) {
  if (code != cudaSuccess) throw scape::cuda_error("nccl_multi_gpu", code, what);
}

// In place of a forward and backward pass: the gradient of the mean of (w - 1)^2 / 2, times n,
// with noise of the rank's own.
__global__ void draw_gradient(float const* weights, float* gradient, std::int64_t n,
                              std::uint64_t seed) {
  auto const stride = std::int64_t{gridDim.x} * blockDim.x;
  for (auto j = std::int64_t{blockIdx.x} * blockDim.x + threadIdx.x; j < n; j += stride) {
    auto x = (seed << 40) + static_cast<std::uint64_t>(j);
    x = (x ^ (x >> 30)) * 0xbf58476d1ce4e5b9U;  // the finaliser of splitmix64
    x = (x ^ (x >> 27)) * 0x94d049bb133111ebU;
    auto const noise = static_cast<float>((x ^ (x >> 31)) >> 40) * 0x1p-23F - 1.0F;
    gradient[j] = weights[j] - 1.0F + noise;
  }
}

double loss(thrust::device_vector<float> const& weights) {
  auto const host = support::to_host(weights);
  double sum = 0;
  for (double const w : host) sum += (w - 1) * (w - 1) / 2;
  return sum / static_cast<double>(host.size());
}

using shared_graph = std::shared_ptr<CUgraphExec_st>;

// What `enqueue` puts on the stream, to be launched at will. Nothing runs yet.
template <class Enqueue>
shared_graph capture(cudaStream_t stream, Enqueue const& enqueue) {
  check(cudaStreamBeginCapture(stream, cudaStreamCaptureModeThreadLocal), "cudaStreamBeginCapture");
  enqueue();
  cudaGraph_t graph = nullptr;
  check(cudaStreamEndCapture(stream, &graph), "cudaStreamEndCapture");
  cudaGraphExec_t executable = nullptr;
  auto const code = cudaGraphInstantiate(&executable, graph, 0);
  cudaGraphDestroy(graph);
  check(code, "cudaGraphInstantiate");
  return shared_graph(executable, cudaGraphExecDestroy);
}

// Waits for the other ranks of this process. Allocating memory may wait for idle devices, and one
// that runs a collective is busy until all ranks have joined it: so all ranks allocate first.
using barrier_wait = std::function<void()>;

// One training run; all ranks call it. Rank 0 prints its line of the table.
void train(scape::nccl_communicator& comm, settings const& o, barrier_wait const& wait,
           char const* name, scape::sparse_optimizer_options options) {
  options.offload_residual = o.offload;
  using optimizer = scape::sparse_optimizer<scape::adams, scape::nccl_communicator>;
  auto const layout =
      scape::layout(o.n, comm.size(), scape::layout_options{.balance = options.density});
  thrust::device_vector<std::byte> storage(optimizer::storage_bytes(layout, options));
  thrust::device_vector<std::byte> scratch(optimizer::scratch_bytes(layout, options));
  scape::pinned_buffer const residual(o.offload ? optimizer::residual_bytes(layout) : 0);
  thrust::device_vector<float> weights(static_cast<std::size_t>(o.n)), gradient(weights.size());

  scape::cuda_stream const stream;
  scape::cuda_context const ctx(stream.get(), scratch);
  optimizer opt(comm, layout, options, storage, residual.bytes());
  auto const enqueue_step = [&] { opt.step(ctx, weights, gradient); };
  std::vector<shared_graph> graphs;
  wait();

  if (comm.rank() == 0) std::printf("%-6s", name);
  for (std::int64_t step = 0; step < o.steps; ++step) {
    auto const seed = static_cast<std::uint64_t>(step * comm.size() + comm.rank());
    draw_gradient<<<512, 256, 0, ctx.stream>>>(weights.data().get(), gradient.data().get(), o.n,
                                               seed);
    check(cudaGetLastError(), "draw_gradient");
    auto const left = 1.0F - static_cast<float>(step) / static_cast<float>(o.steps);
    opt.set_arguments(ctx, {.lr = 1e-2F * left});

    // Steps that send equally many values can be captured, after one that was not. They take turns
    // in the memory of the masks, so there is a graph for each turn.
    if (o.graph && graphs.empty() && opt.settled()) {
      opt.synchronize(ctx);
      graphs.resize(static_cast<std::size_t>(opt.slots()));
      for (std::size_t i = 0; i < graphs.size(); ++i) {
        auto& graph = graphs[static_cast<std::size_t>(opt.slot())];
        graph = capture(ctx.stream, enqueue_step);
      }
      wait();
    }
    if (graphs.empty()) {
      enqueue_step();
    } else {
      auto const& graph = graphs[static_cast<std::size_t>(opt.slot())];
      check(cudaGraphLaunch(graph.get(), ctx.stream), "cudaGraphLaunch");
      opt.replayed();
    }

    if (5 * (step + 1) / o.steps != 5 * step / o.steps) {
      opt.synchronize(ctx);  // an error if a peer is gone, never a hang
      if (comm.rank() == 0) std::printf(" %9.6f", loss(weights));
    }
  }
  auto const bytes = opt.report(ctx).bytes.total();
  auto const dense =
      2.0 * sizeof(float) * static_cast<double>(o.n - layout.shard_size(comm.rank()));
  if (comm.rank() != 0) return;
  std::printf(" %11lld", static_cast<long long>(bytes));
  if (dense > 0) std::printf("  %5.1f %%", 100 * static_cast<double>(bytes) / dense);
  std::printf("\n");
  std::fflush(stdout);
}

int device_count() {
  int count = 0;
  check(cudaGetDeviceCount(&count), "cudaGetDeviceCount");
  return count;
}

// Everything one rank does. All ranks have the same `id`.
void run_rank(settings const& o, ncclUniqueId const& id, int rank, int size,
              barrier_wait const& wait) {
  check(cudaSetDevice(rank % device_count()), "cudaSetDevice");
  scape::nccl_communicator comm(id, rank, size);
  if (rank == 0) {
    if (!o.id_file.empty()) std::filesystem::remove(o.id_file);  // all have read it
    std::printf("%d GPU%s, n %lld; the loss after some of the steps; bytes received per step\n%-6s",
                size, size == 1 ? "" : "s", static_cast<long long>(o.n), "step");
    for (int i = 1; i <= 5; ++i) {
      std::printf(" %9lld", static_cast<long long>((i * o.steps + 4) / 5));
    }
    std::printf(" %11s  of dense\n", "bytes");
  }
  auto const ramp = o.steps / 4;
  train(comm, o, wait, "dense",
        {.density = 1, .format = scape::wire::float32, .master_weights = false});
  train(comm, o, wait, "10 %", {.density = 0.1, .ramp_steps = ramp});
  train(comm, o, wait, "4 %", {.density = 0.04, .ramp_steps = ramp});
}

// Returns the exit code. The peers of a rank that fails give up after their deadline.
int run_threads(settings const& o) {
  auto const size = device_count();
  if (o.graph && size > 1) {
    std::fprintf(stderr,
                 "nccl_multi_gpu: warning: NCCL may deadlock with graphs and several GPUs in one "
                 "process; prefer one process per GPU (--rank, --size, --id-file)\n");
  }
  auto const id = scape::nccl_unique_id();
  std::atomic<int> code = 0;
  std::barrier<> barrier(size);
  std::vector<std::thread> threads;
  for (int rank = 0; rank < size; ++rank) {
    threads.emplace_back([&, rank] {
      try {
        run_rank(o, id, rank, size, [&] { barrier.arrive_and_wait(); });
      } catch (std::exception const& e) {
        std::fprintf(stderr, "nccl_multi_gpu: %s\n", e.what());
        code = 1;
      }
      barrier.arrive_and_drop();
    });
  }
  for (auto& thread : threads) thread.join();
  return code;
}

// Rank 0 makes the id and leaves it in the file; the others wait for it there.
ncclUniqueId exchange_id(std::filesystem::path const& path, bool first) {
  ncclUniqueId id;
  if (first) {
    if (exists(path)) throw std::runtime_error(path.string() + " is there; remove the old id file");
    id = scape::nccl_unique_id();
    if (!std::ofstream(path, std::ios::binary).write(id.internal, sizeof id.internal).flush()) {
      throw std::runtime_error("cannot write " + path.string());
    }
    return id;
  }
  auto const until = std::chrono::steady_clock::now() + std::chrono::seconds(60);
  while (!std::ifstream(path, std::ios::binary).read(id.internal, sizeof id.internal)) {
    if (std::chrono::steady_clock::now() > until) {
      throw std::runtime_error("rank 0 did not write " + path.string() + " within 60 s");
    }
    std::this_thread::sleep_for(std::chrono::milliseconds(10));
  }
  return id;
}

}  // namespace

int main(int argc, char** argv) {
  // Kernels are loaded at the start, and not when a device waits for the others.
  setenv("CUDA_MODULE_LOADING", "EAGER", 0);
  settings o;
  CLI::App app(
      "Trains on all GPUs of this machine, with a thread for each; with --rank, --size and "
      "--id-file it is one of several processes with a GPU each.");
  app.add_flag("--graph", o.graph,
               "capture the step into CUDA graphs; best with a process per GPU");
  app.add_flag("--offload", o.offload, "keep the residual in host memory");
  app.add_option("--n", o.n, "parameters")->check(support::range(1, 1e12));
  app.add_option("--steps", o.steps, "of each run")->check(support::range(5, 1e6));
  app.add_option("--rank", o.rank, "of this process")->check(support::range(0, 1e5));
  app.add_option("--size", o.size, "number of processes")->check(support::count());
  app.add_option("--id-file", o.id_file, "rank 0 writes it, the others read it")->needs("--rank");
  app.get_option("--size")->needs("--id-file");
  app.get_option("--rank")->needs("--size");
  return support::run_program("nccl_multi_gpu", [&] {
    support::parse(app, argc, argv);
    if (o.size == 0) return run_threads(o);
    if (o.rank >= o.size) throw support::usage_error("--rank is not less than --size");
    run_rank(o, exchange_id(o.id_file, o.rank == 0), o.rank, o.size, [] {});
    return 0;
  });
}
