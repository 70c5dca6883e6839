// SPDX-License-Identifier: Apache-2.0
//! @file
//! Runs the tests of the C backends that take a scape_transport, on four processes. The arguments
//! are the transport (gloo, mpi or own) and a folder for checkpoints, which is emptied.

#include <pthread.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <csignal>
#include <cstdio>
#include <cstdlib>
#include <filesystem>
#include <string>
#include <vector>

#include "../support/free_address.hpp"
#include "trainer.h"

namespace scape::testing::c_transports {

//! Memory that the processes share. The test's own transport sends through it.
struct board {
  pthread_barrier_t for_tests, for_messages;
  std::array<std::array<std::array<char, 1 << 16>, rank_count>, rank_count> boxes;
};

board* shared = nullptr;
std::string transport_name, port;

//! Completes an exchange at once. An all-gather passes no `send_counts`.
char const* pass_through_board(void* context, void const* send, int64_t const* send_counts,
                               void* recv, int64_t const* recv_counts, void** /*request*/) {
  auto const own = static_cast<std::size_t>(static_cast<c_rank const*>(context)->rank);
  auto const* from = static_cast<char const*>(send);
  for (std::size_t r = 0; r < rank_count; ++r) {
    auto const bytes = send_counts != nullptr ? send_counts[r] : recv_counts[own];
    expect_true(bytes <= std::ssize(shared->boxes[r][own]), "a message that fits");
    std::copy_n(from, bytes, shared->boxes[r][own].data());
    if (send_counts != nullptr) from += bytes;
  }
  pthread_barrier_wait(&shared->for_messages);
  auto* to = static_cast<char*>(recv);
  for (std::size_t r = 0; r < rank_count; ++r)
    to = std::copy_n(shared->boxes[own][r].data(), recv_counts[r], to);
  pthread_barrier_wait(&shared->for_messages);
  return nullptr;
}

scape_transport own_transport(c_rank const* self) {
  scape_transport calls = {};
  calls.size = sizeof(calls);
  calls.context = const_cast<c_rank*>(self);
  calls.rank = self->rank;
  calls.ranks = rank_count;
  calls.all_gather = [](void* context, void const* send, void* recv, int64_t const* counts,
                        void** request) {
    return pass_through_board(context, send, nullptr, recv, counts, request);
  };
  calls.exchange = pass_through_board;
  calls.wait = [](void*, void*) -> char const* { return nullptr; };
  return calls;
}

void test_refused_transports([[maybe_unused]] c_rank const* self) {
#ifdef SCAPE_C_HOST
  static int destroyed = 0;
  auto const refused = [&](auto const& spoil, scape_status status, char const* part_of_message) {
    scape_settings settings = SCAPE_SETTINGS_INITIALIZER;
    std::array<scape_tensor, tensor_count> tensors = {};
    list_tensors(self, SCAPE_FLOAT32, tensors.data());
    auto calls = own_transport(self);
    calls.destroy = [](void*) { ++destroyed; };
    spoil(calls, settings);
    scape_optimizer* optimizer = nullptr;
    destroyed = 0;
    expect_status(scape_create_host(&optimizer, &calls, tensors.data(), tensor_count, &settings),
                  status, part_of_message);
    expect_true(destroyed == 1, "a refused transport to be destroyed once");
  };
  refused([](auto& t, auto&) { t.wait = nullptr; }, SCAPE_BAD_ARGUMENT, "lacks");
  refused([](auto& t, auto&) { t.rank = rank_count; }, SCAPE_BAD_ARGUMENT, "rank 4 of 4");
  refused([](auto&, auto& s) { s.density = 2; }, SCAPE_BAD_ARGUMENT, "density");
  refused([](auto&, auto& s) { s.ranks_per_node = 2; }, SCAPE_BAD_ARGUMENT, "with split");
  refused([](auto& t, auto&) { t.all_gather = [](auto...) { return "the cable is cut"; }; },
          SCAPE_LOST_PEER, "the cable is cut");
#endif
}

void run_tests(c_rank const* self, std::string const& root) {
  auto const begin = [&](char const* name) {
    if (self->rank == 0) std::fprintf(stderr, "%s\n", name);
    return root + "/" + name;
  };
  scape_settings settings = SCAPE_SETTINGS_INITIALIZER;
  check(scape_use_recipe(&settings, SCAPE_RECIPE_RECOMMENDED));
  settings.ramp_steps = 2;  // The test's few steps then include delayed ones.
  test_bits_of_cpp(self, settings, begin("one rank per node").c_str());
  if (transport_name == "own") return test_refused_transports(self);
  settings.ranks_per_node = 2;
  test_bits_of_cpp(self, settings, begin("two sites").c_str());
  settings.overlap_node_sums = true;
  test_bits_of_cpp(self, settings, begin("two sites with overlap").c_str());
  test_site_restarts_alone(self, begin("a disk per site").c_str());
  begin("micro-batches");
  test_micro_batches(self);
  for (int const ranks_per_node : {2, 1}) {
    begin("the delay is kept");
    test_delay_is_kept(self, ranks_per_node);
    begin("regroup");
    test_regroup(self, ranks_per_node);
    if (transport_name != "gloo") continue;  // MPI would wait for its timeout.
    begin("a lost site");
    test_lost_site(self, ranks_per_node);
  }
}

int run_rank(int rank, std::string const& folder) {
  c_rank self = {};
  self.ranks = rank_count;
  self.rank = rank;
#ifdef SCAPE_C_STAGED
  int devices = 0;
  if (cudaGetDeviceCount(&devices) != cudaSuccess || devices < rank_count) {
    std::puts("skipped: four CUDA devices are needed");
    return 77;
  }
  auto const succeed = [](int status) { expect_true(status == 0, "no error of CUDA"); };
  succeed(cudaSetDevice(rank));
  succeed(cudaStreamCreate(&self.stream));
  for (void** memory : {&self.weights, &self.gradient})
    succeed(cudaMallocManaged(memory, sizeof(float) * model_length, cudaMemAttachGlobal));
  run_tests(&self, folder);
  for (void* memory : {self.weights, self.gradient}) succeed(cudaFree(memory));
  succeed(cudaStreamDestroy(self.stream));
#else
  std::vector<float> weights(model_length), gradient(model_length);
  self.weights = weights.data();
  self.gradient = gradient.data();
  run_tests(&self, folder);
#endif
  return 0;
}

//! Returns the first status that is not 0, and then ends the other processes.
int run_processes(std::string const& folder) {
  shared = static_cast<board*>(
      mmap(nullptr, sizeof(board), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0));
  pthread_barrierattr_t between_processes;
  pthread_barrierattr_init(&between_processes);
  pthread_barrierattr_setpshared(&between_processes, PTHREAD_PROCESS_SHARED);
  for (auto* const each : {&shared->for_tests, &shared->for_messages})
    pthread_barrier_init(each, &between_processes, rank_count);
  auto const address = free_address();
  port = address.substr(address.find(':'));
  setenv("NCCL_SOCKET_IFNAME", "lo", 1);
  std::filesystem::remove_all(folder);

  std::vector<pid_t> running;
  for (int rank = 0; rank < rank_count; ++rank) {
    running.push_back(fork());
    if (running.back() == 0) return run_rank(rank, folder);
  }
  for (int status = 0; !running.empty();) {
    std::erase(running, wait(&status));
    if (status == 0) continue;
    for (auto const each : running) kill(each, SIGKILL);
    return WIFEXITED(status) ? WEXITSTATUS(status) : 1;
  }
  return 0;
}

#ifdef SCAPE_C_WITH_MPI
int run_under_mpi(std::string const& folder) {
  int provided = 0, rank = 0;
  MPI_Init_thread(nullptr, nullptr, MPI_THREAD_MULTIPLE, &provided);
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  if (rank == 0) std::filesystem::remove_all(folder);
  wait_for_all_ranks();
  int const status = run_rank(rank, folder);
  MPI_Finalize();
  return status;
}
#endif

}  // namespace scape::testing::c_transports

using namespace scape::testing::c_transports;

void wait_for_all_ranks() {
#ifdef SCAPE_C_WITH_MPI
  if (transport_name == "mpi") return void(MPI_Barrier(MPI_COMM_WORLD));
#endif
  pthread_barrier_wait(&shared->for_tests);
}

c_rank split_in_halves(c_rank const* self) {
  auto half = *self;
  half.ranks = 2;
  half.rank %= 2;
  half.first = self->rank - half.rank;
  return half;
}

void free_half(c_rank* /*part*/) {}

scape_transport connect_ranks(c_rank const* self, scape_settings const* settings) {
  if (transport_name == "own") return own_transport(self);
  scape_transport transport = {};
#ifdef SCAPE_C_WITH_MPI
  if (transport_name == "mpi") {
    MPI_Comm part = MPI_COMM_NULL;
    MPI_Comm_split(MPI_COMM_WORLD, self->first, self->rank, &part);
    check(scape_connect_mpi(&transport, part, settings));
    MPI_Comm_free(&part);
    return transport;
  }
#endif
  // Jobs that may meet at the same time need addresses of their own.
  auto const address = "127.0.0." + std::to_string(10 * self->ranks + self->first) + port;
  check(scape_connect_gloo(&transport, address.c_str(), self->rank, self->ranks, settings));
  return transport;
}

int main(int argc, char** argv) {
  expect_true(argc == 3, "a transport and a folder as arguments");
  transport_name = argv[1];
#ifdef SCAPE_C_WITH_MPI
  if (transport_name == "mpi") return run_under_mpi(argv[2]);
#endif
  return run_processes(argv[2]);
}
