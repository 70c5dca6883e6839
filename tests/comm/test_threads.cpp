// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>

#include <algorithm>
#include <array>
#include <chrono>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <latch>
#include <memory>
#include <stdexcept>
#include <thread>
#include <type_traits>
#include <utility>
#include <vector>

#include <scape/comm/self.hpp>
#include <scape/comm/threads.hpp>
#include <scape/concepts.hpp>
#include <scape/error.hpp>

#include "cases/collectives.hpp"
#include "support/allocation_counter.hpp"

namespace scape::testing {
namespace {

using namespace std::chrono_literals;
using clock = std::chrono::steady_clock;
using comm_t = thread_communicator;

static_assert(communicator<comm_t> && communicator<self_communicator>);
static_assert(!std::copy_constructible<comm_t> && !std::copy_constructible<thread_handle>);
static_assert(std::is_nothrow_move_constructible_v<thread_handle>);

host_context const on_host;

TEST_CASE("more operations than slots may be started before the first wait") {
  for (int const in_flight : {1, 3}) {
    run_threads(3,
                [](comm_t& comm) {
                  std::vector<std::unique_ptr<exchanging<comm_t>>> all;
                  for (int i = 0; i < 50; ++i) {
                    all.push_back(std::make_unique<exchanging<comm_t>>(
                        comm, [&](int from, int to) { return 100 * i + 3 * from + to; }));
                  }
                  for (auto const& x : all) x->handle.wait(on_host);
                  CHECK(std::ranges::all_of(all, [](auto const& x) { return x->right(); }));
                },
                {.in_flight = in_flight});
  }
}

TEST_CASE("a full ring waits no longer than the deadline") {
  auto const body = [](comm_t& comm) {
    if (comm.rank() == 1) return std::this_thread::sleep_for(2000ms);
    std::vector<std::int64_t> const counts(2, 1);
    std::array<std::byte, 6> data{};
    std::array<thread_handle, 3> handles;
    auto const start = clock::now();
    auto const begin = [&] {
      for (std::size_t i = 0; i < 3; ++i) {
        auto const both = std::span(data).subspan(2 * i, 2);
        handles[i] = comm.all_gather(on_host, both.first(1), both, counts);
      }
    };
    CHECK(names_peer(1, begin, {"rank 1 did not start all_gather of 2 bytes (operation 0)"}));
    CHECK(clock::now() - start >= 500ms);
    CHECK(clock::now() - start < 30s);
  };
  CHECK_THROWS_AS(run_threads(2, body, {.deadline = 500ms, .in_flight = 2}), peer_error);
}

TEST_CASE("a rank that has started and computes delays nobody") {
  for (std::int64_t const n : {100, 400000}) {
    std::latch served(3);
    run_threads(4, [&](comm_t& comm) {
      exchanging<comm_t> all(comm, [&](int, int) { return n; });
      if (comm.rank() == 3) served.wait();
      all.handle.wait(on_host);
      if (comm.rank() != 3) served.count_down();
      CHECK(all.right());
    });
  }
}

TEST_CASE("operations do not allocate") {
  std::int64_t before = 0;
  run_threads(2, [&](comm_t& comm) {
    std::vector<std::byte> send(2000), recv(2000);
    std::array<std::int64_t, 2> const counts{1000, 1000};
    auto const meet = [&] {
      comm.all_gather(on_host, {}, {}, std::array<std::int64_t, 2>{}).wait(on_host);
    };
    meet();
    if (comm.rank() == 0) before = allocation_count;
    meet();
    for (int i = 0; i < 100; ++i) {
      comm.exchange(on_host, send, counts, recv, counts).wait(on_host);
      comm.all_gather(on_host, std::span(recv).first(1000), send, counts).wait(on_host);
    }
    meet();
    if (comm.rank() == 0) CHECK(allocation_count == before);
    meet();
  });
}

TEST_CASE("a group serves one run after the other") {
  thread_group group(3), inner(3);
  for (int run = 0; run < 3; ++run) {
    run_threads(group, [&](comm_t& comm) {
      CHECK(collective_errors(comm, 10) == 0);
      for (int i = 0; i < 3; ++i) {  // and no rank waits for another between these
        auto own = inner.communicator(comm.rank());
        CHECK(collective_errors(own, 10) == 0);
      }
    });
  }
  CHECK_FALSE(group.failure());
  auto zero = group.communicator(0);
  CHECK(rejects([&] { static_cast<void>(group.communicator(0)); },
                {"scape::thread_group: rank 0 already has a communicator"}));
  CHECK(rejects([&] { static_cast<void>(group.communicator(3)); }, {"rank 3 is not in a group"}));
  CHECK(rejects([] { thread_group const none(0); }, {"the size is 0"}));
  CHECK(rejects([] { thread_group const none(1, {.in_flight = 0}); }, {"in_flight is 0"}));
  CHECK(rejects([] { thread_group const none(1, {.deadline = -1ms}); }, {"deadline is negative"}));
  auto const taken = std::move(zero);
  CHECK(rejects([&] { meet(zero); }, {"moved from"}));  // NOLINT
}

TEST_CASE("the exception of the rank that failed comes out, and the group remembers it") {
  struct own_error : std::logic_error {
    using std::logic_error::logic_error;
  };
  for (auto const delay : {0ms, 50ms}) {  // the others wait by then
    thread_group group(4);
    auto const body = [&](comm_t& comm) {
      if (comm.rank() == 2) {
        std::this_thread::sleep_for(delay);
        throw own_error("boom");
      }
      gather_12(comm);
    };
    CHECK_THROWS_WITH_AS(run_threads(group, body), "boom", own_error);
    CHECK(group.failure().value().rank == 2);
    CHECK_THROWS_AS(run_threads(group, meet<comm_t>), own_error);  // for good
  }
  thread_group group(2);
  auto const body = [](comm_t& comm) {
    if (comm.rank() == 1) throw 42;
    meet(comm);
  };
  CHECK_THROWS_AS(run_threads(group, body), int);
  CHECK(group.failure().value().message == "rank 1 failed: not a std::exception");
}

TEST_CASE("a disagreement is preferred to the rank that is missing too") {
  std::latch both(2);
  auto const body = [&](comm_t& comm) {
    comm.rank() == 2 ? std::this_thread::sleep_for(1500ms) : both.arrive_and_wait();
    std::vector<std::int64_t> const counts{comm.rank() == 1 ? 1 : 2, 0, 0};
    auto const call = [&] {
      comm.all_gather(on_host, kept(comm.rank() == 0 ? 2 : 0), kept(counts[0]), counts)
          .wait(on_host);
    };
    CHECK(raises<peer_error>(
        call, {"rank 1 started all_gather of 1 bytes", "rank 0 all_gather of 2 bytes"}));
  };
  CHECK_THROWS_AS(run_threads(3, body, {.deadline = 500ms}), peer_error);
}

TEST_CASE("polling tells of failures, but does not look at the deadline") {
  auto const body = [](comm_t& comm) {
    std::vector<std::int64_t> const nothing(2);
    if (comm.rank() == 1) return std::this_thread::sleep_for(100ms);
    auto handle = comm.all_gather(on_host, {}, {}, nothing);
    auto const poll = [&] {
      while (!handle.ready(on_host)) std::this_thread::yield();
    };
    CHECK(names_peer(1, poll, {"rank 1 left without starting"}));
    handle.wait(on_host);  // it is over
  };
  CHECK_THROWS_AS(run_threads(2, body, {.deadline = 1ms}), peer_error);
}

TEST_CASE("an operation that everybody started survives a later failure") {
  auto const body = [](comm_t& comm) {
    exchanging<comm_t> all(comm, [](int, int) { return 100000; });
    meet(comm);
    if (comm.rank() == 1) {
      all.handle.wait(on_host);
      throw std::runtime_error("late");
    }
    std::this_thread::sleep_for(20ms);
    all.handle.wait(on_host);
    CHECK(all.right());
  };
  CHECK_THROWS_WITH_AS(run_threads(3, body), "late", std::runtime_error);
}

TEST_CASE("an exception takes the buffers of unfinished operations back safely") {
  for (int round = 0; round < 60; ++round) {
    auto const body = [&](comm_t& comm) {
      std::vector<std::int64_t> const counts(3, 300000);
      std::vector<std::byte> send(900000), recv(send.size());
      auto handle = comm.exchange(on_host, send, counts, recv, counts);
      if (comm.rank() == 1) {
        std::this_thread::sleep_for(std::chrono::microseconds(round * 20));
        throw std::runtime_error("unwound");
      }
      auto const others = [&] {
        handle.wait(on_host);
        meet(comm);
      };
      CHECK(names_peer(1, others,
                       {"rank 1 abandoned exchange (operation 0) because of an exception; it "
                        "failed: unwound"}));
    };
    CHECK_THROWS_WITH_AS(run_threads(3, body), "unwound", std::runtime_error);
  }
}

TEST_CASE("with several groups, the exception that ended them all is thrown") {
  for (int round = 0; round < 20; ++round) {
    thread_group pair(2);
    auto const body = [&](comm_t& world) {
      if (world.rank() == 2) return meet(world);
      auto comm = pair.communicator(world.rank());
      meet(comm);
      exchanging<comm_t> all(comm, [](int, int) { return 10; });
      if (world.rank() == 1) throw std::runtime_error("the cause");
      all.handle.wait(on_host);
      meet(comm);
    };
    thread_group world(3);
    CHECK_THROWS_WITH_AS(run_threads(world, body), "the cause", std::runtime_error);
    CHECK(world.failure().value().rank == 1);
  }
}

TEST_CASE("an abandoned operation fails even if the exception is caught") {
  auto const body = [](comm_t& comm) {
    if (comm.rank() == 0) {
      CHECK(names_peer(1, [&] { meet(comm), meet(comm); }, {"rank 1 abandoned all_gather"}));
      return;
    }
    try {
      std::array<std::int64_t, 2> const nothing{};
      auto const handle = comm.all_gather(on_host, {}, {}, nothing);
      throw 1;
    } catch (int) {
    }
  };
  CHECK_THROWS_AS(run_threads(2, body), peer_error);
}

}  // namespace
}  // namespace scape::testing
