// SPDX-License-Identifier: Apache-2.0
//! @file
//! Runs the tests of the C interface on four MPI processes or four devices. The argument is a
//! folder for checkpoints, which is emptied.

#include <array>
#include <barrier>
#include <cstdio>
#include <cstdlib>
#include <filesystem>
#include <mutex>
#include <string>
#include <thread>
#include <vector>

#include "../support/warning_log.hpp"
#include "trainer.h"

namespace scape::testing::c_interface {

constexpr scape_settings defaults = SCAPE_SETTINGS_INITIALIZER;
static_assert(defaults.damping == 8 && defaults.delay == 1 && defaults.density == 0.1);

scape_settings with_recipe(scape_recipe recipe) {
  auto settings = defaults;
  settings.weight_decay = 0.5F;
  expect_true(scape_use_recipe(&settings, recipe) == SCAPE_OK, "a recipe");
  expect_true(settings.ramp_steps == (settings.least_density > 0 ? 16 : 64) && settings.delay == 1,
              "the warm-up and the delay");
  expect_true(settings.weight_decay == 0.5F, "other settings as they were");
  settings.weight_decay = defaults.weight_decay;
  return settings;
}

void run_tests(c_rank const* self, std::string const& root) {
  // Prints a case's name, and returns its folder.
  auto const begin = [&](char const* name) {
    if (self->rank == 0) std::fprintf(stderr, "%s\n", name);
    return root + "/" + name;
  };
  test_bits_of_cpp(self, with_recipe(SCAPE_RECIPE_RECOMMENDED), begin("recommended").c_str());
  test_bits_of_cpp(self, defaults, begin("defaults").c_str());
  auto settings = without_warm_up();
  test_bits_of_cpp(self, settings, begin("no warm-up").c_str());
  test_resumed_warm_up(self, /*ranks_per_node=*/1, begin("resumed without a warm-up").c_str());
  test_resumed_warm_up(self, /*ranks_per_node=*/2, begin("resumed on nodes").c_str());
  auto with_updates = *self;
  with_updates.up_takes_updates = true;
  test_bits_of_cpp(&with_updates, settings, begin("updates").c_str());
  test_wrapper_checkpoint(self, begin("the wrapper's checkpoint").c_str());
  settings.ranks_per_node = 2;
  test_bits_of_cpp(self, settings, begin("hierarchy").c_str());
  settings.overlap_node_sums = settings.restarts_after_failure = true;
  test_bits_of_cpp(self, settings, begin("hierarchy with overlap").c_str());

  settings = with_recipe(SCAPE_RECIPE_ADAPTIVE);
  std::array const densities = {0.125, 0.25, 0.046875, 0.0625, 0.25, 0.25};
  settings.ramp_steps = 2;
  settings.densities = densities.data();
  settings.density_count = std::ssize(densities);
  test_bits_of_cpp(self, settings, begin("given densities").c_str());

  settings = with_recipe(SCAPE_RECIPE_SLOW_LINKS);
  expect_true(settings.density == 0.055 && settings.format == SCAPE_TERNARY &&
                  settings.block_length == 16 && settings.damping == 16,
              "the values for slow links");
  settings.ramp_steps = 2;  // so that the test's few steps include delayed ones
  settings.ranks_per_node = 2;
  settings.dtype = settings.residual_format = SCAPE_BFLOAT16;
  settings.buckets = 2;
  settings.offload_residual = true;
  test_bits_of_cpp(self, settings, begin("slowest links").c_str());

  settings = defaults;
  settings.damping = settings.delay = 0;
  settings.ramp_steps = settings.buckets = 3;
  settings.ramp_power = 0.5;
  test_bits_of_cpp(self, settings, begin("undamped").c_str());
#ifdef SCAPE_C_MPI
  settings.ranks_per_node = SCAPE_DETECT_NODES;
  settings.bfloat16_node_sums = true;
  settings.threads = 2;
  test_bits_of_cpp(self, settings, begin("detected nodes").c_str());
#endif

  begin("the delay is kept");
  for (int const ranks_per_node : {1, 2}) test_delay_is_kept(self, ranks_per_node);

  begin("regroup");
  for (int const ranks_per_node : {1, 2}) test_regroup(self, ranks_per_node);
  test_micro_batches(self);
  test_site_restarts_alone(self, begin("sites").c_str());

  test_recipe_from_adamw(self, begin("from AdamW").c_str());
  test_dense_run_continues(self, SCAPE_FLOAT32, /*ranks_per_node=*/2, begin("dense").c_str());
  test_dense_run_continues(self, SCAPE_BFLOAT16, /*ranks_per_node=*/1, begin("bfloat16").c_str());
#ifdef SCAPE_C_MPI
  for (int const ranks : {1, 2, int{rank_count}}) {
    auto few = *self;
    MPI_Comm_split(self->comm, self->rank / ranks, self->rank, &few.comm);
    auto const folder = begin("from AdamW, in jobs of 1, 2 or 4 ranks") + "/" +
                        std::to_string(ranks) + "-" + std::to_string(self->rank / ranks);
    test_recipe_from_adamw(&few, (folder + "-recipe").c_str());
    test_dense_run_continues(&few, SCAPE_FLOAT32, /*ranks_per_node=*/1, folder.c_str());
    MPI_Comm_free(&few.comm);
  }
#endif
  expect_warnings(self, 0, "");

  begin("other rates");
  test_other_rates(self, /*ranks_per_node=*/1, /*delay=*/1);
  test_other_rates(self, /*ranks_per_node=*/2, /*delay=*/0);
#ifdef SCAPE_C_MPI
  test_other_rates(self, /*ranks_per_node=*/1, /*delay=*/0);
  test_other_rates(self, /*ranks_per_node=*/2, /*delay=*/1);
  test_other_rates(self, /*ranks_per_node=*/rank_count, /*delay=*/1);
#endif
  test_bad_checkpoints(self, begin("bad checkpoints").c_str());
  test_other_shapes(self, begin("other shapes").c_str());
  test_initializers();
  test_appended_field();

  test_refused_calls(self, begin("errors").c_str());
  test_refused_creation(self);
  begin("timeout");
  test_timeout(self);
}

#ifdef SCAPE_C_NCCL
// The barrier is never destroyed, because one test exits while ranks wait in it.
auto& all_ranks = *new std::barrier<>(rank_count);

int run_ranks(std::string const& folder) {
  int devices = 0;
  if (cudaGetDeviceCount(&devices) != cudaSuccess || devices < rank_count) {
    std::puts("skipped: four CUDA devices are needed");
    return 77;
  }
  auto const succeed = [](int status) { expect_true(status == 0, "no error of CUDA or NCCL"); };
  std::filesystem::remove_all(folder);
  std::array<ncclComm_t, rank_count> comms{};
  succeed(ncclCommInitAll(comms.data(), rank_count, nullptr));
  auto const on_device = [&](c_rank self) {
    succeed(cudaSetDevice(self.rank));
    succeed(cudaStreamCreate(&self.stream));
    for (void** memory : {&self.weights, &self.gradient})
      succeed(cudaMallocManaged(memory, sizeof(float) * model_length, cudaMemAttachGlobal));
    std::getenv("SCAPE_TEST_EXIT") != nullptr ? test_timeout(&self) : run_tests(&self, folder);
    for (void* memory : {self.weights, self.gradient}) succeed(cudaFree(memory));
    succeed(cudaStreamDestroy(self.stream));
  };
  std::vector<std::jthread> threads;
  for (int rank = 0; auto* const comm : comms)
    threads.emplace_back(on_device, c_rank{comm, nullptr, rank++, nullptr, nullptr, false});
  return 0;
}
#else
int run_ranks(std::string const& folder) {
  std::vector<float> weights(model_length), gradient(model_length);
  c_rank self{MPI_COMM_WORLD, 0, weights.data(), gradient.data(), false};
  int provided = 0;
  MPI_Init_thread(nullptr, nullptr, MPI_THREAD_MULTIPLE, &provided);
  MPI_Comm_rank(MPI_COMM_WORLD, &self.rank);
  if (self.rank == 0) std::filesystem::remove_all(folder);
  wait_for_all_ranks();
  run_tests(&self, folder);
  // MPI_Finalize waits for the step of an optimizer that is destroyed too late.
  auto* const forgotten = leave_step_in_flight(&self);
  int const status = MPI_Finalize();
  scape_destroy(forgotten);
  return status;
}
#endif

}  // namespace scape::testing::c_interface

void wait_for_all_ranks() {
#ifdef SCAPE_C_NCCL
  scape::testing::c_interface::all_ranks.arrive_and_wait();
#else
  MPI_Barrier(MPI_COMM_WORLD);
#endif
}

c_rank split_in_halves(c_rank const* self) {
  auto part = *self;
  part.rank %= 2;
#ifdef SCAPE_C_NCCL
  expect_true(ncclCommSplit(self->comm, self->rank / 2, self->rank, &part.comm, nullptr) == 0,
              "a split");
#else
  MPI_Comm_split(self->comm, self->rank / 2, self->rank, &part.comm);
#endif
  return part;
}

void free_half(c_rank* part) {
#ifdef SCAPE_C_NCCL
  ncclCommDestroy(part->comm);
#else
  MPI_Comm_free(&part->comm);
#endif
  wait_for_all_ranks();
}

void expect_warnings([[maybe_unused]] c_rank const* self, int count, char const* part_of_message) {
  using log = scape::testing::warning_log;
  wait_for_all_ranks();
  auto found = static_cast<int>(log::count());
  bool const as_expected = log::count(part_of_message) == found;
#ifdef SCAPE_C_MPI
  MPI_Allreduce(MPI_IN_PLACE, &found, 1, MPI_INT, MPI_SUM, self->comm);
#endif
  if (!as_expected || found != count) {
    for (auto const& text : log::texts) std::fprintf(stderr, "%s\n", text.c_str());
    std::fprintf(stderr, "expected %d warnings with '%s'\n", count, part_of_message);
    std::_Exit(1);
  }
  wait_for_all_ranks();
  {
    std::lock_guard const lock(log::mutex);
    log::texts.clear();
  }
  wait_for_all_ranks();
}

void damage_file(char const* folder, char const* part_of_name, bool removes) {
  for (auto const& entry : std::filesystem::directory_iterator(folder)) {
    if (entry.path().filename().string().find(part_of_name) == std::string::npos) continue;
    if (removes) {
      std::filesystem::remove(entry);
    } else {
      std::filesystem::resize_file(entry, 100);
    }
  }
}

int main(int argc, char** argv) {
  scape::testing::warning_log const log;
  expect_true(argc == 2, "a folder as the argument");
  return scape::testing::c_interface::run_ranks(argv[1]);
}
