// SPDX-License-Identifier: Apache-2.0

//! @file
//! PACI over NCCL: trains a small MLP on pipeline stages x data-parallel replicas, one GPU each.
//! fixed_order.hpp and nccl_stage.cuh explain why the communication cannot deadlock.

#include <cuda_runtime.h>

#include <algorithm>
#include <chrono>
#include <cinttypes>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <memory>
#include <optional>
#include <span>
#include <stdexcept>
#include <string>
#include <thread>
#include <vector>

#include "paci/fixed_order.hpp"
#include "paci/gpu_grid.cuh"
#include "paci/nccl_stage.cuh"
#include "support/files.hpp"
#include "support/options.hpp"

namespace {

using namespace paci;
using std::to_string;
using support::usage_error;

struct settings {
  mlp_training training;
  std::optional<int> stages, replicas;
  double timeout = 60;
  std::string fail;  // "throw", "hang", "nan", or empty
  int fail_rank = 0;
  std::int64_t fail_at = 0;
};

struct grid_shape {
  int stages, replicas;
};

// A stage with the fault that --fail asks for.
struct faulty_stage {
  nccl_stage& stage;
  settings const& s;

  void forward(std::int64_t micro_batch, std::size_t slot) { stage.forward(micro_batch, slot); }
  void backward(std::int64_t micro_batch, std::size_t slot) {
    stage.backward(micro_batch, slot);
    if (micro_batch != s.fail_at) return;
    if (s.fail == "nan") return stage.poison_gradient();
    while (s.fail == "hang") std::this_thread::sleep_for(std::chrono::hours(1));
    throw std::runtime_error("injected failure at micro-batch " + to_string(micro_batch));
  }
  void step() { stage.step(); }
  void exchange(transfer const& t) { stage.exchange(t); }
};

// Returns the results by rank.
std::vector<stage_result> train(settings const& s, grid_shape shape) {
  gpu_grid grid(shape.stages, shape.replicas,
                std::chrono::milliseconds(std::lround(1e3 * s.timeout)));
  auto const ranks = static_cast<std::size_t>(grid.size());
  std::vector<std::unique_ptr<nccl_stage>> stages(ranks);
  std::vector<stage_result> results(ranks);
  auto const at = [](auto& all, int rank) -> auto& { return all[static_cast<std::size_t>(rank)]; };

  // Allocating or freeing memory may wait for devices whose NCCL kernels wait for this thread. So
  // all ranks finish each phase before any begins the next.
  grid.run([&](int rank) {
    at(stages, rank) =
        std::make_unique<nccl_stage>(s.training, grid.pipeline(rank), grid.replicas(rank));
  });
  grid.run([&](int rank) { at(stages, rank)->connect_pipeline(); });
  grid.run([&](int rank) { at(stages, rank)->connect_replicas(); });
  grid.run([&](int rank) {
    nccl_stage& stage = *at(stages, rank);
    if (!s.fail.empty() && rank == s.fail_rank) {
      faulty_stage faulty{stage, s};
      run_in_fixed_order(stage.options(), faulty);
    } else {
      run_in_fixed_order(stage.options(), stage);
    }
    stage.synchronize();
  });
  grid.run([&](int rank) {
    at(results, rank) = at(stages, rank)->result();
    at(stages, rank).reset();
  });
  return results;
}

// Prints the results. Throws if a drift exceeds its bound, replicas differ, or the loss diverged.
void report(mlp_training const& t, grid_shape shape, std::vector<stage_result> const& results) {
  auto const of = [&](int stage, int replica) -> stage_result const& {
    int const rank = replica * shape.stages + stage;
    return results[static_cast<std::size_t>(rank)];
  };
  std::printf("%d stages x %d replicas, %" PRId64 " steps, window %" PRId64 "%s, density %g\n",
              shape.stages, shape.replicas, t.steps, t.window, t.flush ? " with a flush" : "",
              t.density);
  double first_loss = 0, last_loss = 0;
  for (int replica = 0; replica < shape.replicas; ++replica) {
    first_loss += of(shape.stages - 1, replica).first_loss / shape.replicas;
    last_loss += of(shape.stages - 1, replica).last_loss / shape.replicas;
  }
  std::printf("loss: first %.7g last %.7g\n", first_loss, last_loss);

  std::printf("stage  drift  bound  skipped steps  replicas' weights\n");
  bool all_bounded = true, all_equal = true;
  for (int stage = 0; stage < shape.stages; ++stage) {
    auto const& first = of(stage, 0);
    std::int64_t drift = 0;
    bool equal = true;
    for (int replica = 0; replica < shape.replicas; ++replica) {
      auto const& other = of(stage, replica);
      drift = std::max(drift, other.drift.max_drift);
      equal &= std::ranges::equal(std::as_bytes(std::span(first.weights)),
                                  std::as_bytes(std::span(other.weights)));
    }
    auto const bound = scape::stage_schedule(t.schedule(shape.stages, stage)).drift_bound();
    std::printf("%5d  %5" PRId64 "  %5" PRId64 "  %13" PRId64 "  %s\n", stage, drift, bound,
                t.steps - first.drift.version, equal ? "identical" : "DIFFERENT");
    all_bounded &= drift <= bound;
    all_equal &= equal;
  }
  if (!all_bounded) throw std::runtime_error("a stage's drift exceeds its bound");
  if (!all_equal) throw std::runtime_error("the replicas of a stage have different weights");
  if (!std::isfinite(last_loss)) throw std::runtime_error("the loss is not finite; lower --lr");
}

// Up to 4 stages x 2 replicas, as far as the flags leave it open.
grid_shape choose_shape(settings const& s, int devices) {
  int const replicas = s.replicas.value_or(devices >= 2 * s.stages.value_or(2) ? 2 : 1);
  int const stages = s.stages.value_or(std::clamp(devices / replicas, 1, 4));
  int const ranks = stages * replicas;
  if (ranks > devices) {
    throw usage_error(to_string(stages) + " stages x " + to_string(replicas) + " replicas need " +
                      to_string(ranks) + " GPUs, found " + to_string(devices));
  }
  if (s.fail_rank >= ranks) {
    throw usage_error("--fail-rank " + to_string(s.fail_rank) + " is not one of " +
                      to_string(ranks) + " ranks");
  }
  if (s.fail == "hang" && ranks == 1) {
    throw usage_error("--fail hang needs a second rank to notice it");
  }
  return {stages, replicas};
}

settings parse(int argc, char** argv) {
  using support::range;
  settings s;
  auto& t = s.training;
  CLI::App app(
      "Trains a small MLP in an asynchronous pipeline (PACI) on the GPUs of this machine, with a "
      "sparse AdamW step among each stage's replicas. Exits with 77 if there is no GPU.");
  app.add_option("--stages", s.stages, "pipeline stages, one layer each; default: up to 4")
      ->check(range(1, 1024));
  app.add_option("--replicas", s.replicas, "data-parallel replicas; default: up to 2")
      ->check(range(1, 1024));
  app.add_option("--window", t.window, "micro-batches per optimizer step")->check(range(1, 1024));
  app.add_flag("--flush", t.flush, "synchronous 1F1B: drain the pipeline before every step");
  app.add_option("--steps", t.steps, "optimizer steps")->check(range(2, 1e6));
  app.add_option("--width", t.task.width, "of the layers")->check(range(2, 8192));
  app.add_option("--rows", t.task.rows, "samples per micro-batch")->check(range(1, 8192));
  app.add_option("--lr", t.lr, "constant learning rate")->check(support::positive());
  app.add_option("--density", t.density, "fraction sent per step; 1: dense, in float32")
      ->check(range(1e-6, 1));
  app.add_option("--timeout", s.timeout, "seconds without progress until a rank gives up")
      ->check(range(0.001, 1e6));
  app.add_option("--fail", s.fail,
                 "inject a fault: a rank throws, silently stops, or gets a NaN gradient")
      ->check(CLI::IsMember({"throw", "hang", "nan"}));
  app.add_option("--fail-rank", s.fail_rank, "that rank: replica * stages + stage")
      ->check(range(0, 1e6))
      ->needs("--fail");
  app.add_option("--fail-at", s.fail_at, "after this micro-batch's backward pass")
      ->check(range(0, 1e10))
      ->needs("--fail");
  support::parse(app, argc, argv);
  if (s.fail_at >= t.steps * t.window) {
    throw usage_error("--fail-at " + to_string(s.fail_at) + " is not one of " +
                      to_string(t.steps * t.window) + " micro-batches");
  }
  return s;
}

}  // namespace

int main(int argc, char** argv) {
  // Loading a kernel lazily waits for the device, which may be waiting for another rank.
  setenv("CUDA_MODULE_LOADING", "EAGER", 0);
  return support::run_program("paci_nccl", [&] {
    auto const s = parse(argc, argv);
    int devices = 0;
    if (auto const code = cudaGetDeviceCount(&devices); code != cudaSuccess || devices == 0) {
      std::fprintf(stderr, "paci_nccl: no GPU: %s\n", cudaGetErrorString(code));
      return 77;
    }
    auto const shape = choose_shape(s, devices);
    report(s.training, shape, train(s, shape));
    return 0;
  });
}
