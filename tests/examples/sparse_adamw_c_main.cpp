// SPDX-License-Identifier: Apache-2.0
//! @file
//! The C trainer on two MPI processes, or with TRAINER_NCCL on two devices, has the bits of the C++
//! optimizer on two threads. The argument is a folder for checkpoints, which is emptied.

#include <algorithm>
#include <array>
#include <bit>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <filesystem>
#include <limits>
#include <span>
#include <string>
#include <thread>
#include <vector>

#include <scape/comm/threads.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/make_optimizer.hpp>

#include "sparse_adamw_c.h"
#include "support/rank_data.hpp"

namespace scape::testing {
namespace {

void expect(bool holds, char const* what) {
  if (holds) return;
  std::fprintf(stderr, "expected %s\n", what);
  std::_Exit(1);
}

template <class T>
std::span<T> models(void* memory, std::size_t count) {
  return {static_cast<T*>(memory), count * model_length};
}

template <class T>
void start(std::span<T> weights) {
  std::ranges::transform(initial_weights(model_length), weights.begin(),
                         [](float w) { return T(w); });
}

template <class T>
void backward(std::span<T> weights, std::span<T> gradients, int rank, std::int64_t step) {
  for (std::size_t j = 0; j < gradients.size(); ++j) {
    auto const bits = std::bit_cast<std::uint32_t>(static_cast<float>(weights[j % model_length]));
    gradients[j] = T(small_integer(bits, rank, step, static_cast<std::int64_t>(j), 100) / 512);
  }
  if (step == nan_step && rank == 1) gradients[0] = T(std::numeric_limits<float>::quiet_NaN());
}

template <class T>
struct outcome {
  std::vector<T> weights = std::vector<T>(model_length);
  step_report last;
};

template <class T>
outcome<T> train_in_cpp(sparse_adamw_settings const& settings, int rank) {
  auto const density = settings.density;
  layout const l(model_length, 2,
                 {{.name = "matrix", .length = matrix_length, .columns = matrix_columns},
                  {"1", matrix_length, bias_length, span_policy::always, {}, 1}});
  sparse_optimizer_options const options{.density = density,
                                         .ramp_steps = settings.ramp_steps,
                                         .max_norm = 1,
                                         .format = density == 1 ? wire::float32 : wire::float4,
                                         .master_weights = sizeof(T) == 2,
                                         .buckets = 4,
                                         .delay = settings.delay,
                                         .damping = settings.damping};
  std::array<group_arguments, 2> const groups = {{{0.001F, 0.1F}, {0.001F, 0}}};
  std::array<outcome<T>, 2> all;
  thread_group group(2);
  run_threads(group, [&](thread_communicator& comm) {
    auto& own = all[at(comm.rank())];
    std::span const weights(own.weights);
    std::vector<T> gradients(2 * weights.size());
    start(weights);
    std::array const tensors{weights.last(matrix_length), weights.first(bias_length)};
    auto opt = make_optimizer<adamw>(comm, l, options);
    opt.set_arguments({.groups = groups});
    for (int step = 0; step < c_steps; ++step) {
      backward(weights, std::span(gradients), comm.rank(), step);
      for (std::size_t m = 0; m < 2; ++m) {
        auto const gradient = std::span(gradients).subspan(m * model_length, model_length);
        opt.add_gradient(0, gradient.last(matrix_length), m == 1);
        if (step != step_without_bias) opt.add_gradient(1, gradient.first(bias_length), m == 1);
      }
      opt.finish_step(tensors);
    }
    opt.deliver(tensors);
    own.last = opt.report();
  });
  return all[at(rank)];
}

template <class T>
void compare(c_rank const& self, double density, std::string const& folder, bool recipe = false) {
  auto settings = sparse_adamw_defaults();
  settings.density = density;
  if (recipe) {
    settings.damping = 8;
    settings.delay = 1;
  } else {
    settings.ramp_steps = 2;
  }
  settings.bfloat16 = sizeof(T) == 2;
  auto const want = train_in_cpp<T>(settings, self.rank);
  auto const weights = models<T>(self.weights, 1);
  start(weights);
  for (int const first : {0, int{saved_steps}}) {
    sparse_adamw_report last{};
    expect(c_train(&self, settings, folder.c_str(), &last) == first, "another first step");
    expect(same_bits(weights, want.weights), "the weights of the C++ optimizer");
    expect(last.skipped_steps == 1, "one skipped step");
    expect(last.gradient_norm == want.last.gradient_norm, "the norm of the C++ optimizer");
    expect(last.bytes_received > 0, "received bytes");
  }
}

void run(c_rank const& self, std::string const& folder) {
  compare<float>(self, 0.1, folder + "/float");
  compare<bfloat16>(self, 0.1, folder + "/bfloat16");
  compare<bfloat16>(self, 1, folder + "/dense");  // where master weights are not implied
  compare<float>(self, 0.1, folder + "/recipe", true);
  c_check_errors(&self, (folder + "/float").c_str());
}

#ifdef TRAINER_NCCL
int run_ranks(std::string const& folder) {
  int devices = 0;
  if (cudaGetDeviceCount(&devices) != cudaSuccess || devices < 2) {
    std::puts("skipped: two CUDA devices are needed");
    return 77;
  }
  auto const check = [](int status) { expect(status == 0, "no error of CUDA or NCCL"); };
  std::filesystem::remove_all(folder);
  std::array<ncclComm_t, 2> comms{};
  check(ncclCommInitAll(comms.data(), 2, nullptr));
  auto const on_device = [&](int rank) {
    c_rank self{comms[at(rank)], nullptr, rank, nullptr, nullptr};
    check(cudaSetDevice(rank));
    check(cudaStreamCreate(&self.stream));
    check(cudaMallocManaged(&self.weights, sizeof(float) * model_length, cudaMemAttachGlobal));
    check(
        cudaMallocManaged(&self.gradients, sizeof(float) * 2 * model_length, cudaMemAttachGlobal));
    run(self, folder);
    check(cudaFree(self.gradients));
    check(cudaFree(self.weights));
    check(cudaStreamDestroy(self.stream));
    check(ncclCommDestroy(self.comm));
  };
  std::jthread const first(on_device, 0), second(on_device, 1);
  return 0;
}
#else
int run_ranks(std::string const& folder) {
  alignas(float) std::array<std::byte, sizeof(float) * model_length> weights{};
  alignas(float) std::array<std::byte, 2 * weights.size()> gradients{};
  c_rank self{0, weights.data(), gradients.data()};
  int provided = 0;
  MPI_Init_thread(nullptr, nullptr, MPI_THREAD_MULTIPLE, &provided);
  MPI_Comm_rank(MPI_COMM_WORLD, &self.rank);
  if (self.rank == 0) std::filesystem::remove_all(folder);
  MPI_Barrier(MPI_COMM_WORLD);
  run(self, folder);
  return MPI_Finalize();
}
#endif

}  // namespace
}  // namespace scape::testing

void c_backward(c_rank const* self, bool bfloat16, int64_t step) {
  auto const as = [&]<class T>(T) {
    using scape::testing::models;
    scape::testing::backward(models<T>(self->weights, 1), models<T>(self->gradients, 2), self->rank,
                             step);
  };
  bfloat16 ? as(scape::bfloat16{}) : as(0.0F);
}

int main(int argc, char** argv) {
  scape::testing::expect(argc == 2, "a folder as the argument");
  return scape::testing::run_ranks(argv[1]);
}
