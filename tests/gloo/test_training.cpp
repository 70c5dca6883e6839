// SPDX-License-Identifier: Apache-2.0
// The recommended step over Gloo, and ranks that are killed or stopped while they take it.
#include <scape/hierarchy/gloo.hpp>

#include <doctest/doctest.h>
#include <malloc.h>
#include <sys/wait.h>
#include <unistd.h>

#include <chrono>
#include <csignal>
#include <cstdio>
#include <filesystem>
#include <iterator>
#include <memory>
#include <string>
#include <vector>

#include <scape/hierarchy/threads.hpp>

#include "support/damping_rig.hpp"
#include "support/gloo_backend.hpp"
#include "support/regroup_rig.hpp"

namespace scape::testing::training_over_gloo {
namespace {

using namespace std::chrono_literals;

constexpr sparse_optimizer_options recommended{
    .ramp_steps = 2, .max_norm = 30, .buckets = 3, .delay = 1, .damping = 2};

template <class Ranks>
std::vector<float> trained(Ranks& ranks) {
  delays::trainer<host_backend, Ranks> r(ranks, damping::matrix_layout(ranks.size()), recommended);
  for (int t = 0; t < 6; ++t) r.step(r.read(), /*nan_rank=*/t == 3 ? 0 : -1);
  r.deliver();
  return r.read();
}

TEST_CASE("two nodes over Gloo give the threads' weights") {
  regroups::witness weights;
  auto const train = [&](auto& job) {
    auto nodes = make_hierarchy(job, 2);
    weights.sees(0, trained(nodes));
  };
  run_threads(4, train);
  gloo_backend::ranks(4, train);
  gloo_backend::ranks(3, [](auto& job) { CHECK(make_hierarchy(job).ranks_per_node() == 3); });
}

//! Raises a signal before a chosen operation.
struct doomed_communicator : gloo_communicator {
  using gloo_communicator::gloo_communicator;
  int left = -1, signal = SIGKILL;

  handle_type all_gather(auto&&... arguments) {
    if (left-- == 0) std::raise(signal);
    return gloo_communicator::all_gather(arguments...);
  }
  handle_type exchange(auto&&... arguments) {
    if (left-- == 0) std::raise(signal);
    return gloo_communicator::exchange(arguments...);
  }
};

constexpr auto timeout = 2s;
constexpr int rounds = 10, victim = 2;

struct job {
  doomed_communicator comm;
  delays::trainer<host_backend, doomed_communicator> r;

  job(std::string const& address, int rank, int size)
      : comm(address, rank, size, {.deadline = timeout}),
        r(comm, damping::matrix_layout(size), recommended) {}
};

//! Joins a new job, and checks that all its ranks then have the same weights.
void move_to(std::unique_ptr<job>& now, std::string const& address, int rank, int size) {
  auto next = std::make_unique<job>(address, rank, size);
  if (now) next->r.set_weights(now->r.read());
  regroup(next->r.opt.context(), next->comm, &next->r.opt, now ? &now->r.opt : nullptr,
          next->r.weights);
  now = std::move(next);
  auto const hash = detail::hash_of<host_context>("test", std::as_bytes(std::span(now->r.weights)));
  for (auto const theirs : gather({}, now->comm, hash)) {
    if (theirs != hash) throw std::logic_error("the ranks' weights differ");
  }
}

void train_forever(job& now) {
  for (;;) {
    auto const gradient = delays::gradient_at(now.r.read(), now.comm.rank(), now.r.opt.calls());
    now.r.gradient.assign(gradient.begin(), gradient.end());
    now.r.enqueue();
  }
}

struct usage {
  std::size_t heap = mallinfo2().uordblks + mallinfo2().hblkhd;
  std::ptrdiff_t descriptors = count("/proc/self/fd"), threads = count("/proc/self/task");

  static std::ptrdiff_t count(char const* folder) {
    return std::distance(std::filesystem::directory_iterator(folder), {});
  }
};

//! Takes in a newcomer and loses it again, `rounds` times. Returns whether nothing has leaked.
bool survive(std::string const& address, std::string const& with_newcomer, int rank) {
  auto now = std::make_unique<job>(address, rank, 2);
  for (int t = 0; t < 3; ++t) now->r.step();
  usage first;
  for (int round = 0; round < rounds; ++round) {
    move_to(now, with_newcomer, rank, 3);
    auto const start = std::chrono::steady_clock::now();
    try {
      train_forever(*now);
    } catch (peer_error const& e) {
      if (e.peer() != victim || std::chrono::steady_clock::now() - start > timeout + 5s) throw;
    }
    move_to(now, address, rank, 2);
    if (round == 0) first = {};
  }
  usage const last;
  // A rank that left now would close a connection that the other has yet to count.
  static_cast<void>(gather({}, now->comm, rank));
  std::printf("rank %d: heap %+td bytes, descriptors %+td, threads %+td\n", rank,
              static_cast<std::ptrdiff_t>(last.heap - first.heap),
              last.descriptors - first.descriptors, last.threads - first.threads);
  // A job takes megabytes, and the C library keeps a few kilobytes for each thread.
  return last.heap < first.heap + 100'000 && last.descriptors == first.descriptors &&
         last.threads <= first.threads;
}

template <class F>
pid_t start_process(F const& f) {
  std::fflush(nullptr);
  auto const child = fork();
  if (child != 0) return child;
  bool passed = false;
  try {
    alarm(300);
    passed = f();
  } catch (std::exception const& e) {
    std::puts(e.what());
  }
  std::fflush(nullptr);
  _exit(passed ? 0 : 1);
}

TEST_CASE("the survivors name a rank that is lost in any phase, regroup, and leak nothing") {
  auto const address = free_address();
  // A newcomer must not come while the survivors meet alone, so they use another address then.
  auto const alone = "127.0.0.2" + address.substr(address.find(':'));
  pid_t const survivors[] = {start_process([&] { return survive(alone, address, 0); }),
                             start_process([&] { return survive(alone, address, 1); })};
  for (int round = 0; round < rounds; ++round) {
    auto const newcomer = start_process([&] {
      std::unique_ptr<job> now;
      move_to(now, address, victim, 3);
      now->comm.left = round;  // These reach into its second step.
      now->comm.signal = round == 4 ? SIGSTOP : SIGKILL;
      train_forever(*now);
      return false;
    });
    int status = 0;
    waitpid(newcomer, &status, WUNTRACED);
    if (WIFSTOPPED(status)) {
      std::this_thread::sleep_for(timeout + 2s);
      kill(newcomer, SIGKILL);
      waitpid(newcomer, &status, 0);
    }
    CHECK(WIFSIGNALED(status));
  }
  for (auto const each : survivors) {
    int status = -1;
    waitpid(each, &status, 0);
    CHECK(status == 0);
  }
}

}  // namespace
}  // namespace scape::testing::training_over_gloo
