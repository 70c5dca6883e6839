// SPDX-License-Identifier: Apache-2.0
//! @file
//! A layer loop whose step overlaps with the backward pass and with the next forward pass, with a
//! thread per GPU. Exits with 77 if there is no GPU.

#include <cuda_runtime.h>

#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <exception>
#include <latch>
#include <stdexcept>
#include <string>
#include <thread>
#include <vector>

#include <scape/comm/nccl.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/make_optimizer.cuh>

#include "network.cuh"

namespace {

using overlap::layers;

constexpr int steps = 20, micro_batches = 2;

//! In the order of the forward pass.
scape::layout layout_of_network(int ranks) {
  constexpr std::int64_t length = overlap::layer_size;
  std::vector<scape::parameter_span> spans;
  spans.reserve(layers);
  for (int l = 0; l < layers; ++l)
    spans.push_back({.name = "layer " + std::to_string(l), .offset = l * length, .length = length});
  return {layers * length, ranks, spans};
}

template <class Optimizer>
void take_step(overlap::network& net, Optimizer& opt, unsigned seed) {
  opt.set_arguments({.lr = 0.01F, .gradient_divisor = micro_batches});
  for (unsigned m = 0; m < micro_batches; ++m) {
    net.load_batch(seed * micro_batches + m);
    for (int l = 0; l < layers; ++l) {
      opt.wait_for_weights(l);  // the later layers' update is still under way
      net.forward(l);
    }
    for (int l = layers - 1; l >= 0; --l)
      opt.add_gradient(l, net.backward(l), m + 1 == micro_batches);  // sends complete buckets
  }
  opt.finish_step(net.weights);
}

//! Ends all ranks, before cudaFree waits for a collective that cannot end.
[[noreturn]] void fail(std::exception const& error) {
  std::fprintf(stderr, "%s\n", error.what());
  std::_Exit(1);
}

//! Allocating and freeing may wait for other devices, so the ranks meet after the one and before
//! the other.
void run_rank(ncclUniqueId id, int rank, int ranks, std::latch& made, std::latch& done) try {
  support::check_cuda(cudaSetDevice(rank), "cudaSetDevice");
  scape::nccl_communicator comm(id, rank, ranks);
  scape::cuda_stream const stream;
  overlap::network net(stream.get());
  auto opt = scape::make_optimizer<scape::adamw>(comm, layout_of_network(ranks),
                                                 {.density = 0.1,
                                                  .ramp_steps = steps / 2,
                                                  .max_norm = 1,
                                                  .buckets = 4,
                                                  .residual_format = scape::wire::bfloat16,
                                                  .overlap_forward = true},
                                                 stream.get());
  made.arrive_and_wait();
  try {
    double first = 0;
    for (int step = 0; step < steps; ++step) {
      take_step(net, opt, static_cast<unsigned>(step * ranks + rank));
      if (step > 0 && step + 1 < steps) continue;
      opt.synchronize();
      if (step == 0) first = net.loss();
    }
    std::printf("rank %d: loss %.4f, then %.4f\n", rank, first, net.loss());
    if (!(net.loss() < first / 2)) throw std::runtime_error("the loss has not halved");
  } catch (std::exception const& error) {
    fail(error);
  }
  done.arrive_and_wait();
} catch (std::exception const& error) {
  fail(error);
}

}  // namespace

int main() try {
  setenv("CUDA_MODULE_LOADING", "EAGER", 0);  // loading a kernel lazily may wait for a collective
  int devices = 0;
  if (cudaGetDeviceCount(&devices) != cudaSuccess || devices == 0) {
    std::puts("skipped: there is no CUDA device");
    return 77;
  }
  auto const id = scape::nccl_unique_id();
  std::latch made(devices), done(devices);
  std::vector<std::jthread> ranks;
  ranks.reserve(static_cast<std::size_t>(devices));
  for (int rank = 0; rank < devices; ++rank)
    ranks.emplace_back([&, rank] { run_rank(id, rank, devices, made, done); });
} catch (std::exception const& error) {
  fail(error);
}
