// SPDX-License-Identifier: Apache-2.0
// Four rank processes on NVIDIA's NCCL, over its shared memory and its sockets. They train with the
// host's bits, and one is killed at each collective of a step.
#include <scape/hierarchy/nccl.hpp>

#include <doctest/doctest.h>

#include <dlfcn.h>
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <chrono>
#include <csignal>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <functional>
#include <new>
#include <span>
#include <string>
#include <thread>
#include <vector>

#include <scape/hierarchy/threads.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/hierarchical_optimizer.cuh>

#include "nccl/rank_processes.hpp"
#include "nccl/rank_threads.hpp"
#include "support/sweep.hpp"

namespace scape::testing::processes {
namespace {

using namespace std::chrono_literals;

// So long that the changes and a node's weights go round NCCL's ring where ranks share a machine.
constexpr std::size_t n = 73'728;
constexpr int ranks = 4, victim = 2, steps = 3;

struct scenario {
  int per_machine = ranks;  //!< those of one machine use shared memory, and others sockets
  int per_node = 1;         //!< above 1, a hierarchy
  int delay = 0;
  int dies_at = -1;  //!< the victim, before this collective of the second step
  int aborts_first = 0;

  [[nodiscard]] sparse_optimizer_options options() const {
    return {
        .density = 0.9, .ramp_steps = 0, .max_norm = 100, .format = wire::float32, .delay = delay};
  }
};

//! Memory that the test shares with its rank processes.
struct board {
  scenario plan;
  std::array<ncclUniqueId, 4> ids = {};  //!< of the nodes, and between them
  //! The host's, after each step.
  std::array<std::array<float, n>, steps + 1> weights = {}, moments = {};
  std::atomic<int> ready = 0, collectives = 0, rings = 0, bad_seals = 0;
  std::atomic<bool> killed = false;
};

board* map_board(int file) {
  auto* const memory = mmap(nullptr, sizeof(board), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  REQUIRE(memory != MAP_FAILED);
  return static_cast<board*>(memory);
}

std::function<void(bool is_ring)> before_collective;

std::vector<float> gradient_of(int rank, int t) {
  return make_vector(n, [&](auto j) { return small_integer(3, rank, t, j, 1000) / 256; });
}

//! The elements of the model that a rank owns, and their first moments.
auto owned_by(auto& opt) {
  auto const& s = detail::internals::part_state(opt);
  return std::pair(at(s.where.owned(s.rank()).front().begin), s.arrays.m);
}

//! The gradients do not depend on the weights, so a delay changes no value.
void train_on_host(board& shared) {
  auto options = shared.plan.options();
  options.delay = 0;
  auto const train = [&](auto& group) {
    auto opt = make_optimizer<adamw>(group, layout(n, ranks), options);
    std::vector<float> weights(n);
    for (int t = 0; t < steps; ++t) {
      opt.step(weights, gradient_of(group.rank(), t), {.lr = 0.04F});
      auto const [first, m] = owned_by(opt);
      std::ranges::copy(m, &shared.moments[at(t + 1)][first]);
      if (group.rank() == 0) std::ranges::copy(weights, shared.weights[at(t + 1)].begin());
    }
    opt.synchronize();
  };
  run_threads(ranks, [&](thread_communicator& job) {
    if (shared.plan.per_node == 1) return train(job);
    auto nodes = make_hierarchy(job, shared.plan.per_node);
    train(nodes);
  });
}

//! Whether `values`, from element `first` on, are the host's after one of its steps.
bool is_of_a_step(auto const& by_step, std::size_t first, std::span<float const> values) {
  return std::ranges::any_of(by_step, [&](auto const& all) {
    return std::ranges::equal(std::as_bytes(values),
                              std::as_bytes(std::span(all).subspan(first, values.size())));
  });
}

void train_on_device(board& shared, auto& group) {
  auto const& plan = shared.plan;
  int const rank = group.rank();
  rank_stream const s;
  auto opt = make_optimizer<adamw>(group, layout(n, ranks), plan.options(), s.ctx.stream);
  device_array<float> const weights{std::vector<float>(n)};
  std::vector<device_array<float>> gradients;
  gradients.reserve(steps);
  for (int t = 0; t < steps; ++t) gradients.emplace_back(gradient_of(rank, t));
  auto const step = [&] {
    opt.step(weights.span(), gradients[at(opt.calls())].view(), {.lr = 0.04F});
  };
  auto const finish = [&] {
    step();
    before_collective = nullptr;
    step();
    opt.deliver(weights.span());
    opt.synchronize();
  };
  step();
  opt.synchronize();
  for (++shared.ready; shared.ready < ranks;) std::this_thread::sleep_for(1ms);

  before_collective = [&](bool is_ring) {
    if (rank != victim) return;
    shared.rings += is_ring ? 1 : 0;
    if (shared.collectives++ != plan.dies_at) return;
    cudaDeviceSynchronize();
    std::this_thread::sleep_for(100ms);  // in which the others get there too
    shared.killed = true;
    std::raise(SIGKILL);
  };
  if (plan.dies_at < 0) {
    finish();
    CHECK(is_of_a_step(std::span(shared.weights).last(1), 0, weights.read()));
    return;
  }
  // In place of timeouts that end one after the other. Over sockets NCCL's error may come first.
  std::jthread const timeout([&](std::stop_token const& over) {
    while (!shared.killed && !over.stop_requested()) std::this_thread::sleep_for(1ms);
    if (rank != plan.aborts_first) std::this_thread::sleep_for(500ms);
    group.abort("the timeout");
  });
  try {
    finish();
    FAIL_CHECK("the training went on without a rank");
  } catch (error const& e) {
    if (std::string(e.what()).find("what its sender wrote") != std::string::npos)
      ++shared.bad_seals;
  }
  CHECK(cudaDeviceSynchronize() == cudaSuccess);
  auto const left = weights.read();
  for (std::size_t first = 0; first < n; first += n / ranks) {
    INFO("rank ", rank, ", the shard from element ", first);
    CHECK(is_of_a_step(shared.weights, first, std::span(left).subspan(first, n / ranks)));
  }
  auto const [first, on_device] = owned_by(opt);
  std::vector<float> m(on_device.size());
  copy_memory(m.data(), on_device.data(), on_device.size_bytes());
  CHECK(is_of_a_step(shared.moments, first, m));
}

TEST_CASE("process rank" * doctest::skip()) {
  auto const self = this_process();
  if (self.size == 0) return;
  alarm(300);  // so that a rank that hangs fails the test
  auto& shared = *map_board(std::stoi(self.task));
  setenv("NCCL_HOSTID", std::to_string(self.rank / shared.plan.per_machine).c_str(), 1);
  setenv("NCCL_SOCKET_IFNAME", "lo", 1);
  setenv("NCCL_NET", "Socket", 1);
  setenv("NCCL_P2P_DISABLE", "1", 1);
  cudaSetDevice(self.rank);
  if (shared.plan.per_node == 1) {
    nccl_communicator comm(self.id, self.rank, ranks);
    return train_on_device(shared, comm);
  }
  int const node = self.rank / 2, local = self.rank % 2;
  hierarchy<nccl_communicator> nodes{{shared.ids[at(node)], local, 2},
                                     {shared.ids[at(2 + local)], node, 2}};
  train_on_device(shared, nodes);
}

struct counted {
  int collectives, rings, bad_seals;
};

counted run(scenario const& plan) {
  INFO(plan.per_machine, " ranks per machine, ", plan.per_node, " per node, delay ", plan.delay,
       ", killed at collective ", plan.dies_at, ", rank ", plan.aborts_first, " aborts first");
  setenv("NCCL_SOCKET_IFNAME", "lo", 1);
  int const file = memfd_create("board", 0);
  REQUIRE(ftruncate(file, sizeof(board)) == 0);
  auto& shared = *new (map_board(file)) board{plan};
  shared.ids[0] = nccl_unique_id();
  if (plan.per_node > 1) std::generate(shared.ids.begin() + 1, shared.ids.end(), nccl_unique_id);
  train_on_host(shared);
  for (int r = 0; int const status : run_processes(std::to_string(file), ranks, shared.ids[0]))
    CHECK(status == (r++ == victim && plan.dies_at >= 0 ? SIGKILL : 0));
  counted const result{shared.collectives, shared.rings, shared.bad_seals};
  munmap(&shared, sizeof(board));
  close(file);
  return result;
}

bool can_run() {
  if (nccl_is_stand_in()) skip_reasons::get().add("needs NVIDIA's NCCL");
  return !nccl_is_stand_in() && has_devices(ranks);
}

//! NCCL accepts ranks on one device only if it takes them for different machines.
bool has_shared_memory() {
  if (shares_device()) skip_reasons::get().add("NCCL's shared memory needs a device per rank");
  return !shares_device();
}

TEST_CASE("failure: what an aborted ring passes on reaches no weight") {
  if (!can_run() || !has_shared_memory()) return;
  // The changes of the weights, which the victim's successor passes on without having got them.
  std::printf("%d ranks found a bad seal\n",
              run({.dies_at = 3, .aborts_first = victim + 1}).bad_seals);
}

TEST_CASE(
    "failure: processes have the host's bits, and a kill at any collective leaves whole shards") {
  if (!can_run()) return;
  sweep points;
  for (auto plan : {scenario{4, 1}, scenario{1, 1}, scenario{2, 1}, scenario{2, 2}}) {
    if (plan.per_machine > 1 && !has_shared_memory()) continue;
    for (int const late : {0, 1}) {
      plan.delay = late;
      plan.dies_at = -1;
      auto const healthy = run(plan);
      CHECK((healthy.rings > 0) == (plan.per_machine > 1));
      if (plan.per_node == 1) CHECK(healthy.collectives == 5 - plan.delay);
      int kills = 0, bad_seals = 0;
      for (plan.dies_at = 0; plan.dies_at < healthy.collectives; ++plan.dies_at) {
        for (plan.aborts_first = 0; plan.aborts_first < ranks; ++plan.aborts_first) {
          if (plan.aborts_first == victim || points.skips()) continue;
          bad_seals += run(plan).bad_seals;
          ++kills;
        }
      }
      std::printf("%d per machine, %d per node, delay %d: %d collectives, %d kills, %d bad seals\n",
                  plan.per_machine, plan.per_node, plan.delay, healthy.collectives, kills,
                  bad_seals);
      std::fflush(stdout);
    }
  }
}

}  // namespace
}  // namespace scape::testing::processes

// Each of scape's collectives begins with one of these two.

ncclResult_t ncclGroupStart() {
  if (auto const& hook = scape::testing::processes::before_collective) hook(false);
  return reinterpret_cast<decltype(&ncclGroupStart)>(dlsym(RTLD_NEXT, "ncclGroupStart"))();
}

ncclResult_t ncclAllGather(void const* sendbuff, void* recvbuff, std::size_t sendcount,
                           ncclDataType_t datatype, ncclComm_t comm, cudaStream_t stream) {
  if (auto const& hook = scape::testing::processes::before_collective) hook(true);
  return reinterpret_cast<decltype(&ncclAllGather)>(dlsym(RTLD_NEXT, "ncclAllGather"))(
      sendbuff, recvbuff, sendcount, datatype, comm, stream);
}
