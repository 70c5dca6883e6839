// SPDX-License-Identifier: Apache-2.0
//! @file
//! The same training with the optimizer on two GPUs. The model stays on the CPU, so copies stand in
//! for a trainer's kernels. Exits with 77 if there are fewer GPUs.

#define TRAINER_NCCL  // NOLINT(readability-identifier-naming): for sparse_adamw.hpp

#include <cuda_runtime.h>
#include <nccl.h>

#include <array>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <exception>
#include <memory>
#include <stdexcept>
#include <string>
#include <thread>

#include "model.hpp"
#include "recipe.hpp"
#include "sparse_adamw.hpp"

namespace {

using namespace trainer;

void check(int status) {
  if (status != 0)
    throw std::runtime_error("a CUDA or NCCL call failed with status " + std::to_string(status));
}

//! Runs no destructor: cudaFree would wait for a collective that cannot end.
[[noreturn]] void fail(std::exception const& error) {
  std::fprintf(stderr, "%s\n", error.what());
  std::_Exit(1);
}

struct gpu {
  rank_link link{};
  float *weights = nullptr, *gradient = nullptr;
  std::unique_ptr<sparse_adamw> optimizer;

  void copy(float* to, float const* from, std::size_t count) const {
    check(cudaMemcpyAsync(to, from, count * sizeof(float), cudaMemcpyDefault, link.stream));
  }
};

void set_up(gpu& g, int) {
  check(cudaStreamCreate(&g.link.stream));
  check(cudaMalloc(&g.weights, parameters * sizeof(float)));
  check(cudaMalloc(&g.gradient, longest_tensor * sizeof(float)));
  adamw_settings settings;
  settings.ramp_steps = steps / 4;
  g.optimizer = std::make_unique<sparse_adamw>(g.link, tensors_in(g.weights), settings);
}

void train(gpu& g, int rank) {
  model net;
  g.copy(g.weights, net.weights.data(), parameters);
  for (std::int64_t step = 0; step < steps; ++step) {
    forward_and_backward(net, step, rank, [&](std::size_t tensor, float const* gradient) {
      g.copy(g.gradient, gradient, lengths[tensor % kinds]);
      g.optimizer->add_gradient(tensor, g.gradient);
    });
    g.optimizer->finish_step(learning_rate(step));
    (void)g.optimizer->result();  // unlike CUDA's waits, it has a timeout
    g.copy(net.weights.data(), g.weights, parameters);
    check(cudaStreamSynchronize(g.link.stream));
  }
  std::printf("rank %d  loss %.4f, %lld step skipped\n", rank, validation_loss(net),
              static_cast<long long>(g.optimizer->result().skipped_steps));
}

void tear_down(gpu& g, int) {
  g.optimizer.reset();
  check(cudaFree(g.gradient));
  check(cudaFree(g.weights));
  check(cudaStreamDestroy(g.link.stream));
  check(ncclCommDestroy(g.link.comm));
}

}  // namespace

int main() try {
  setenv("CUDA_MODULE_LOADING", "EAGER", 0);  // loading a kernel lazily may wait for a collective
  int devices = 0;
  if (cudaGetDeviceCount(&devices) != cudaSuccess || devices < ranks) {
    std::puts("skipped: two CUDA devices are needed");
    return 77;
  }
  std::array<ncclComm_t, ranks> comms{};
  check(ncclCommInitAll(comms.data(), ranks, nullptr));
  std::array<gpu, ranks> gpus;
  for (std::size_t r = 0; r < ranks; ++r) gpus[r].link.comm = comms[r];

  // Allocating and freeing may wait for other devices, so all ranks end a phase before the next.
  for (auto* const phase : {set_up, train, tear_down}) {
    std::array<std::thread, ranks> threads;
    for (std::size_t r = 0; r < ranks; ++r) {
      threads[r] = std::thread([&, r] {
        try {
          check(cudaSetDevice(static_cast<int>(r)));
          phase(gpus[r], static_cast<int>(r));
        } catch (std::exception const& error) {
          fail(error);
        }
      });
    }
    for (auto& thread : threads) thread.join();
  }
} catch (std::exception const& error) {
  fail(error);
}
