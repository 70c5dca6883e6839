// SPDX-License-Identifier: Apache-2.0
//! @file
//! sparse_matrix_optimizer over NCCL, with a thread per GPU, beside the same training on the host.
//! Gradients, masks and collectives run on the GPUs; the owners' matrix algebra stays with Eigen on
//! the host. Halfway, the GPUs return to a checkpoint. Exits with 1 unless all weights are bitwise
//! identical, and with 77 without a GPU.

#include <cuda_runtime.h>
#include <nccl.h>
#include <thrust/device_vector.h>

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <exception>
#include <scape/comm/nccl.hpp>
#include <scape/scape.cuh>
#include <span>
#include <sstream>
#include <stdexcept>
#include <string>
#include <thread>
#include <vector>

#include "basis_rotation/device_memory.cuh"
#include "basis_rotation/methods.hpp"
#include "basis_rotation/sparse_matrix_optimizer.hpp"
#include "support/device.cuh"
#include "support/options.hpp"

namespace {

using namespace basis_rotation;

struct settings {
  std::string method = "2nd-bilateral";
  std::int64_t steps = 100;
  double density = 0.3;
};

// The model: matrices of equal size, whose rows are coupled by the Hessian 1 / (1 + |i - k|).
constexpr int matrices = 5, rows = 12, columns = 20;
constexpr int matrix_size = rows * columns, parameters = matrices * matrix_size;

SCAPE_HOST_DEVICE float pseudo_random(int index, int salt) {
  auto x = (static_cast<unsigned>(index) * 2654435761U) ^ (static_cast<unsigned>(salt) * 40503U);
  x = (x ^ (x >> 15)) * 2246822519U;
  return static_cast<float>(static_cast<int>(x >> 22) - 512) / 512;
}
SCAPE_HOST_DEVICE float optimum(int i) { return pseudo_random(i, -1); }

//! Explicit FMAs give the same bits on both sides.
SCAPE_HOST_DEVICE float gradient_of(float const* weights, int i, int rank, int step) {
  int const row = i / columns % rows;
  float sum = pseudo_random(i, step * 1024 + rank) / 4;
  for (int k = 0; k < rows; ++k) {
    int const other = i + (k - row) * columns;
    auto const coupling = 1 / static_cast<float>(1 + (k < row ? row - k : k - row));
    sum = fmaf(coupling, weights[other] - optimum(other), sum);
  }
  return sum;
}

__global__ void backward(float const* weights, float* gradient, int rank, int step) {
  auto const i = static_cast<int>(blockIdx.x * blockDim.x + threadIdx.x);
  if (i < parameters) gradient[i] = gradient_of(weights, i, rank, step);
}

double squared_error(std::span<float const> weights) {
  double sum = 0;
  for (int i = 0; auto const w : weights) sum += std::pow(double{w} - double{optimum(i++)}, 2);
  return sum / parameters;
}

//! Collective. backward(step) fills `gradient`. `roll_back` undoes one step with a checkpoint.
template <class Memory, class Comm, class Vector, class Backward>
void train(settings const& s, typename Comm::context_type const& ctx, Comm& comm, Vector& weights,
           Vector const& gradient, bool roll_back, Backward const& backward) {
  std::vector<scape::parameter_span> tensors;
  for (std::int64_t offset = 0; offset < parameters; offset += matrix_size) {
    tensors.push_back({"block" + std::to_string(tensors.size()), offset, matrix_size});
  }
  auto const make = [&](std::size_t i) {
    return make_step(method_named(s.method), {tensors[i].name, tensors[i].offset, rows, columns},
                     {.refresh_interval = 3});
  };
  sparse_matrix_optimizer<Comm, Memory> optimizer(
      ctx, comm, tensors, make, {.density = s.density, .ramp_steps = s.steps / 4, .max_norm = 20});
  auto const train_until = [&](std::int64_t end) {
    for (auto step = static_cast<int>(optimizer.calls()); step < end; ++step) {
      backward(step);
      auto const left = 1 - static_cast<float>(step) / static_cast<float>(s.steps);
      optimizer.step(weights, gradient, {.lr = 0.2F * left, .weight_decay = 0.01F});
    }
  };
  if (roll_back) {
    std::stringstream checkpoint;
    train_until(s.steps / 2);
    optimizer.save(checkpoint, weights);
    train_until(s.steps / 2 + 1);
    optimizer.load(checkpoint, weights);
  }
  train_until(s.steps);
  optimizer.synchronize();
}

std::vector<float> train_on_host(settings const& s, int ranks) {
  std::vector<float> result;
  scape::run_threads(ranks, [&](scape::thread_communicator& comm) {
    std::vector<float> weights(parameters), gradient(parameters);
    train<host_memory>(s, {}, comm, weights, gradient, /*roll_back=*/false, [&](int step) {
      for (int i = 0; auto& g : gradient) g = gradient_of(weights.data(), i++, comm.rank(), step);
    });
    if (comm.rank() == 0) result = weights;
  });
  return result;
}

void train_on_gpu(settings const& s, ncclUniqueId id, int rank, int ranks,
                  std::span<float const> expected) try {
  constexpr unsigned threads = 256, blocks = (parameters + threads - 1) / threads;
  support::check_cuda(cudaSetDevice(rank), "cudaSetDevice");
  thrust::device_vector<float> weights(parameters), gradient(parameters);
  scape::cuda_stream const stream;
  scape::cuda_context const ctx(stream.get(), {});
  scape::nccl_communicator comm(id, rank, ranks);
  train<device_memory>(s, ctx, comm, weights, gradient, /*roll_back=*/true, [&](int step) {
    backward<<<blocks, threads, 0, ctx.stream>>>(weights.data().get(), gradient.data().get(), rank,
                                                 step);
  });
  auto const found = support::to_host(weights);  // train() has synchronized
  if (!std::ranges::equal(std::as_bytes(std::span(found)), std::as_bytes(expected))) {
    throw std::runtime_error("the weights differ from the host's");
  }
} catch (std::exception const& error) {
  std::fprintf(stderr, "basis_rotation_nccl: rank %d: %s\n", rank, error.what());
  std::_Exit(1);  // ends all ranks
}

int run(settings const& s) {
  setenv("CUDA_MODULE_LOADING", "EAGER", 0);  // loading a kernel lazily may wait for a collective
  int ranks = 0;
  if (cudaGetDeviceCount(&ranks) != cudaSuccess || ranks == 0) {
    std::puts("skipped: there is no CUDA device");
    return 77;
  }
  auto const expected = train_on_host(s, ranks);
  ncclUniqueId id;
  if (ncclGetUniqueId(&id) != ncclSuccess) throw std::runtime_error("ncclGetUniqueId failed");
  {
    std::vector<std::jthread> threads;
    threads.reserve(static_cast<std::size_t>(ranks));
    for (int rank = 0; rank < ranks; ++rank) {
      threads.emplace_back([&, rank] { train_on_gpu(s, id, rank, ranks, expected); });
    }
  }
  std::printf("%s on %d GPUs: weights bitwise identical to the host's\n", s.method.c_str(), ranks);
  std::printf("mean squared error %.5f -> %.5f\n", squared_error(std::vector<float>(parameters)),
              squared_error(expected));
  return 0;
}

}  // namespace

int main(int argc, char** argv) {
  settings s;
  CLI::App app(
      "Fits a quadratic with a sparse data-parallel matrix optimizer on all GPUs, and compares the "
      "weights with the host's.");
  std::vector<std::string> names;
  names.reserve(methods.size());
  for (auto const& m : methods) names.emplace_back(m.name);
  app.add_option("--method", s.method, "the matrix step")->check(CLI::IsMember(names));
  app.add_option("--steps", s.steps, "optimizer steps")->check(support::count());
  app.add_option("--density", s.density, "fraction of gradients and of updates sent per step")
      ->check(support::range(1e-6, 1));
  return support::run_program("basis_rotation_nccl", [&] {
    support::parse(app, argc, argv);
    return run(s);
  });
}
