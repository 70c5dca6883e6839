// SPDX-License-Identifier: Apache-2.0
// Two sites of two rank processes, with NCCL within a site and the host between them.
#include <scape/hierarchy/host_staged.hpp>

#include <doctest/doctest.h>

#include "support/devices.hpp"

#ifndef SCAPE_TEST_WITH_GLOO
TEST_CASE("two sites") { scape::testing::skip_reasons::get().add("needs SCAPE_GLOO"); }
#else

#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <chrono>
#include <csignal>
#include <cstdio>
#include <future>
#include <new>
#include <optional>
#include <string>
#include <thread>
#include <vector>

#include <scape/hierarchy/gloo.hpp>
#include <scape/hierarchy/nccl.hpp>
#include <scape/scape.cuh>
#ifdef SCAPE_TEST_WITH_MPI
#include <scape/hierarchy/mpi.hpp>
#endif

#include "nccl/event_hook.hpp"
#include "nccl/rank_processes.hpp"
#include "support/cuda_backend.cuh"
#include "support/damping_rig.hpp"
#include "support/free_address.hpp"
#include "support/sweep.hpp"

namespace scape::testing::sites {

using namespace std::chrono_literals;
using clock = std::chrono::steady_clock;

constexpr int world_size = 4, per_site = 2, victim = 3, healthy_steps = 3, steps = 6;
constexpr auto timeout = 10s;
constexpr sparse_optimizer_options recommended{
    .ramp_steps = 2, .max_norm = 30, .buckets = 2, .delay = 1, .damping = 2};

enum class task : std::uint8_t { compare, hold, hold_without_norms, count, kill, freeze };

//! Memory that the test shares with its rank processes.
struct board {
  task what = task::compare;
  int point = 0;  //!< The victim's message or event of a step at which it happens.
  std::array<char, 32> address = {};
  std::atomic<int> ready = 0, idle = 0, busy = 0, done = 0, messages = 0, events = 0;
  std::atomic<clock::time_point> struck = {};
  std::atomic<long> slowest_error_ms = 0;
  //! The weights of an undisturbed run, after each number of steps.
  std::array<std::array<float, 4096>, steps + 1> weights = {};
};

std::atomic<board*> armed = nullptr;  // It is set in the victim, during the step under test.

void await(auto const& condition) {
  while (!condition()) std::this_thread::sleep_for(1ms);
}

//! Holds the victim's chosen message back until every rank has looked at its device.
struct slow_link : gloo_communicator {
  explicit slow_link(gloo_communicator comm, bool is_between)
      : gloo_communicator(std::move(comm)), is_between_(is_between) {}

  handle_type all_gather(auto&&... arguments) {
    hold();
    return gloo_communicator::all_gather(arguments...);
  }
  handle_type exchange(auto&&... arguments) {
    hold();
    return gloo_communicator::exchange(arguments...);
  }

 private:
  void hold() const {
    auto* const shared = armed.load();
    if (shared == nullptr || !is_between_ || shared->messages++ != shared->point) return;
    if (shared->what != task::hold && shared->what != task::hold_without_norms) return;
    shared->struck = clock::now();
    await([&] { return shared->idle + shared->busy == world_size; });
  }
  bool is_between_;
};

//! Kills the victim, or freezes one of its streams, as it records its chosen event. Every phase
//! of a step records one on the stream that it uses.
void strike(cudaStream_t stream) {
  auto* const shared = armed.load();
  if (shared == nullptr || shared->events++ != shared->point) return;
  if (shared->what != task::kill && shared->what != task::freeze) return;
  shared->struck = clock::now();
  if (shared->what == task::kill) std::raise(SIGKILL);
  cudaLaunchHostFunc(
      stream, [](void*) { await([] { return false; }); }, nullptr);
}

hierarchy<slow_link> split(gloo_communicator& job) {
  int const site = job.rank() / per_site, local = job.rank() % per_site;
  slow_link within(job.split(site, local), /*is_between=*/false);
  return {std::move(within), slow_link(job.split(local, site), /*is_between=*/true)};
}

template <class Ranks>
struct trainer : delays::trainer<cuda_backend, Ranks> {
  explicit trainer(Ranks& group, sparse_optimizer_options const& o = recommended)
      : delays::trainer<cuda_backend, Ranks>(group, damping::matrix_layout(group.size()), o) {}

  //! Its gradient does not depend on the weights, and it waits only within the timeout.
  void plain_step() {
    auto const values = delays::gradient_at(std::vector<float>(this->weights.size()),
                                            this->opt.rank(), this->opt.calls());
    std::ranges::copy(values, this->gradient.begin());
    this->opt.set_arguments({.lr = 0.01F});
    this->enqueue();
    static_cast<void>(this->opt.report());
  }
};

//! Returns the weights after a run with a skipped step and a resume, and one with divided batches.
template <class Ranks>
std::vector<float> trained(Ranks& group) {
  std::vector<float> all;
  for (bool const is_divided : {false, true}) {
    auto options = recommended;
    options.overlap_node_sums = is_divided;
    trainer r(group, options);
    for (int t = 0; t < (is_divided ? 5 : 4); ++t) {
      if (is_divided) {
        while (r.opt.next_micro_batch(8)) {
        }
        detail::internals::part_state(r.opt).pacing->clock.assumed = 1 + 2 * group.node();
      }
      r.step(r.read(), /*nan_rank=*/t == 2 && !is_divided ? 0 : -1);
    }
    r.load(r.saved(), r.read());
    r.step();
    r.deliver();
    r.opt.synchronize();
    CHECK(gather(r.opt.context(), group, group.rank()) == std::vector{0, 1, 2, 3});
    for (float const each : r.read()) all.push_back(each);
  }
  return all;
}

template <class Host>
void compare_with_nccl(hierarchy<Host> hosts, ncclUniqueId const& id) {
  int const rank = hosts.rank();
  cuda_stream const stream;
  cuda_context const ctx{stream.get(), {}};
  auto mixed = make_staged_hierarchy(std::move(hosts));
  auto const weights = trained(mixed);
  CHECK(gather(ctx, mixed.between_nodes(), rank) == std::vector{rank % 2, rank % 2 + 2});

  nccl_communicator job(id, rank, world_size);
  CHECK(gather(ctx, job, rank) == std::vector{0, 1, 2, 3});
  auto nodes = make_hierarchy(job.native_handle(), per_site);
  CHECK(same_bits(weights, trained(nodes)));
}

using mixed_ranks = staged_hierarchy<slow_link>;

//! Takes the first steps, after which the next one is under test.
void warm_up(board& shared, trainer<mixed_ranks>& r) {
  for (int t = 0; t < healthy_steps; ++t) r.plain_step();
  r.opt.synchronize();
  ++shared.ready;
  await([&] { return shared.ready == world_size; });
  if (r.opt.rank() == victim) armed = &shared;
}

//! Counts the victim's messages and events in a step, and records the weights.
void count(board& shared, mixed_ranks& group) {
  trainer r(group);
  warm_up(shared, r);
  r.plain_step();
  r.opt.synchronize();
  armed = nullptr;
  trainer again(group);
  for (int t = 0; t <= steps; ++t) {
    again.deliver();
    if (group.rank() == 0) std::ranges::copy(again.read(), shared.weights[at(t)].begin());
    again.plain_step();
  }
  again.opt.synchronize();
}

void look_at_device_while_held(board& shared, mixed_ranks& group) {
  trainer r(group);
  warm_up(shared, r);
  std::jthread const observer([&] {
    cudaSetDevice(group.rank());
    await([&] { return shared.struck.load() != clock::time_point{}; });
    std::this_thread::sleep_for(1s);  // All ranks enqueue what does not depend on the message.
    auto const idle = std::async(std::launch::async, [&] {
      cudaSetDevice(group.rank());
      cudaDeviceSynchronize();
    });
    auto const patience = shared.what == task::hold ? 30s : 3s;
    ++(idle.wait_for(patience) == std::future_status::ready ? shared.idle : shared.busy);
  });
  for (int t = 0; t < 2; ++t) r.plain_step();
  r.deliver();
  r.opt.synchronize();
}

void lose_a_site(board& shared, gloo_communicator& job, mixed_ranks& group) {
  trainer last(group);
  warm_up(shared, last);
  try {
    while (last.opt.calls() < steps) last.plain_step();
    last.opt.synchronize();
    FAIL_CHECK("the training went on without a rank");
  } catch (peer_error const& e) {
    auto const waited = (clock::now() - shared.struck.load()) / 1ms;
    INFO("rank ", group.rank(), ": ", std::string(e.what()));
    CHECK(waited <= (timeout + 5s) / 1ms);
    for (auto seen = 0L; seen < waited;)
      shared.slowest_error_ms.compare_exchange_weak(seen, waited);
    job.abort(e.what());
  }
  ++shared.done;
  if (group.rank() == victim) {  // A frozen process cannot free its memory, and must not help.
    await([&] { return shared.done == world_size; });
    std::raise(SIGKILL);
  }
  if (group.node() == 1) return;

  gloo_communicator left(shared.address.data(), group.rank(), per_site);
  auto alone = make_staged_hierarchy(split(left));
  slow_link hosts(std::move(left), /*is_between=*/false);
  host_staged_communicator all(hosts);
  trainer next(alone);
  last.place.stream.synchronize();  // regroup() runs on the next optimizer's stream.
  next.set_weights(last.read());
  auto const result = regroup(next.opt.context(), all, &next.opt, &last.opt, next.weights);
  CHECK(result.lost == std::vector{2, 3});
  REQUIRE((result.step >= healthy_steps && result.step <= steps));
  // If the failed step counts, its changes may be missing from the lost shards.
  auto const weights = next.read();
  auto const &before = shared.weights[at(result.step - 1)],
             &after = shared.weights[at(result.step)];
  int unsound = 0;
  for (std::size_t i = 0; i < weights.size(); ++i)
    unsound += weights[i] == after[i] || weights[i] == before[i] ? 0 : 1;
  CHECK(unsound == 0);
  auto const hash = detail::hash_of<host_context>("test", std::as_bytes(std::span(weights)));
  CHECK(gather({}, hosts, hash) == std::vector{hash, hash});
  next.plain_step();
  next.deliver();
  next.opt.synchronize();
}

board* map_board(int file) {
  auto* const memory = mmap(nullptr, sizeof(board), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  REQUIRE(memory != MAP_FAILED);
  return static_cast<board*>(memory);
}

TEST_CASE("process rank" * doctest::skip()) {
  auto const self = this_process();
  if (self.size == 0) return;
  alarm(400);  // A rank that hangs fails the test.
  auto& shared = *map_board(std::stoi(self.task));
  cudaSetDevice(self.rank);
  before_event = strike;
  gloo_communicator job(shared.address.data(), self.rank, world_size, {.deadline = 120s});
  if (shared.what == task::compare) return compare_with_nccl(split(job), self.id);
  if (shared.what == task::hold_without_norms) {
    auto with = make_staged_hierarchy(split(job));
    mixed_ranks without(std::move(with.within_node()), std::move(with.between_nodes()));
    return look_at_device_while_held(shared, without);
  }
  bool const fails = shared.what == task::kill || shared.what == task::freeze;
  auto group = make_staged_hierarchy(split(job), {.deadline = fails ? timeout : 120s});
  if (fails) return lose_a_site(shared, job, group);
  shared.what == task::hold ? look_at_device_while_held(shared, group) : count(shared, group);
}

//! Runs jobs of rank processes, one after the other.
class launcher {
 public:
  launcher() {
    setenv("NCCL_SOCKET_IFNAME", "lo", 1);
    REQUIRE(ftruncate(file_, sizeof(board)) == 0);
    shared_ = new (map_board(file_)) board;
  }
  launcher(launcher const&) = delete;
  launcher& operator=(launcher const&) = delete;
  ~launcher() {
    munmap(shared_, sizeof(board));
    close(file_);
  }

  board const& run(task what, int point = 0) {
    INFO("task ", static_cast<int>(what), " at point ", point);
    auto const weights = shared_->weights;
    new (shared_) board{.what = what, .point = point, .weights = weights};
    free_address().copy(shared_->address.data(), shared_->address.size() - 1);
    auto const id = what == task::compare ? nccl_unique_id() : ncclUniqueId{};
    bool const dies = what == task::kill || what == task::freeze;
    for (int r = 0; int const status : run_processes(std::to_string(file_), world_size, id))
      CHECK(status == (r++ == victim && dies ? SIGKILL : 0));
    return *shared_;
  }

 private:
  int file_ = memfd_create("board", 0);
  board* shared_;
};

//! Compiles the manual's set-up. Nothing calls it.
void connect_as_documented(int local_rank, int rank, int size, std::int64_t n,
                           std::vector<parameter_span> const& spans, cudaStream_t stream){
#include "sites_1.inc"
#include "sites_3.inc"
}

TEST_CASE("two sites over Gloo have the weights of NCCL alone") {
  if (has_devices(world_size)) launcher().run(task::compare);
}

#ifdef SCAPE_TEST_WITH_MPI
// Another test runs this case under mpiexec.
TEST_CASE("two sites over MPI have the weights of NCCL alone" * doctest::skip()) {
  if (!has_devices(world_size)) return;
  setenv("NCCL_SOCKET_IFNAME", "lo", 1);
  int argc = 0;
  char** argv = nullptr;
  mpi_environment const environment(argc, argv, MPI_THREAD_MULTIPLE);
  auto hosts = make_hierarchy(MPI_COMM_WORLD, per_site);
  cudaSetDevice(hosts.rank());
  auto id = hosts.rank() == 0 ? nccl_unique_id() : ncclUniqueId{};
  MPI_Bcast(&id, sizeof(id), MPI_BYTE, 0, MPI_COMM_WORLD);
  compare_with_nccl(std::move(hosts), id);
}
#endif

TEST_CASE("every device is idle while any message between the sites is held back") {
  if (!has_devices(world_size)) return;
  launcher jobs;
  int const messages = jobs.run(task::count).messages;
  CHECK(messages >= 3);
  sweep points;
  for (int message = 0; message < messages; ++message) {
    CAPTURE(message);
    if (!points.skips()) CHECK(jobs.run(task::hold, message).idle == world_size);
  }
  // With the norms over NCCL, the kernel of the victim's neighbour waits, which this test can see.
  CHECK(jobs.run(task::hold_without_norms).busy > 0);
}

TEST_CASE(
    "failure: after a kill or a frozen GPU in any phase, all ranks throw and a site regroups") {
  if (!has_devices(world_size)) return;
  launcher jobs;
  int const events = jobs.run(task::count).events;
  CHECK(events >= 3);
  for (auto const what : {task::kill, task::freeze}) {
    sweep points;
    int runs = 0;
    long slowest = 0;
    for (int event = 0; event < events; ++event) {
      if (points.skips()) continue;
      slowest = std::max(slowest, jobs.run(what, event).slowest_error_ms.load());
      ++runs;
    }
    std::printf("%s at %d of %d events: the last error came after %ld ms\n",
                what == task::kill ? "killed" : "frozen", runs, events, slowest);
    std::fflush(stdout);
  }
}

}  // namespace scape::testing::sites

#endif
