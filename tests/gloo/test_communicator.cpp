// SPDX-License-Identifier: Apache-2.0
// What only the Gloo communicator has: its rendezvous, its stripes and its sockets.
#include <scape/comm/gloo.hpp>

#include <doctest/doctest.h>

#include <chrono>
#include <concepts>
#include <cstdint>
#include <string>
#include <thread>
#include <vector>

#include <scape/gather.hpp>

#include "support/collective_checks.hpp"
#include "support/gloo_backend.hpp"
#include "support/raises.hpp"

namespace scape::testing::over_gloo {
namespace {

using namespace std::chrono_literals;

static_assert(communicator<gloo_communicator> && !std::copy_constructible<gloo_communicator>);

template <class F>
void each_rank(int size, F const& f) {
  on_threads(size, function_ref<int>(f));
}

TEST_CASE("messages that exceed all slots arrive, on any number of connections") {
  auto const check = [](gloo_communicator& comm) {
    for (std::int64_t const n : {32768, 32769, 3 * 32768 + 1})
      CHECK(collective_errors(comm, n) == 0);
    exchanging<gloo_communicator> both(comm, [](int from, int) { return from * 26'000'001; });
    both.handle.wait(host_context());
    CHECK(both.right());
  };
  gloo_backend::ranks(2, check);
  striped_gloo_backend<3>::ranks(2, check);
}

TEST_CASE("long messages move while no rank waits") {
  gloo_backend::ranks(2, [](auto& comm) {
    exchanging<gloo_communicator> both(comm, [](int, int) { return 9'000'000; });
    while (!both.handle.ready(host_context())) std::this_thread::sleep_for(100ms);
    CHECK(both.right());
  });
}

TEST_CASE("every connection is kept alive, and none outlives its communicator") {
  auto const before = detail::connected_sockets().size();
  striped_gloo_backend<3>::ranks(3, [&](auto& comm) {
    meet(comm);
    std::size_t kept_alive = 0;
    for (auto const& [end, socket] : detail::connected_sockets()) {
      int on = 0;
      socklen_t length = sizeof(on);
      getsockopt(socket, SOL_SOCKET, SO_KEEPALIVE, &on, &length);
      kept_alive += on != 0 ? 1 : 0;
    }
    CHECK(kept_alive == 3 * 2 * 3);
    meet(comm);
  });
  CHECK(detail::connected_sockets().size() == before);
}

TEST_CASE("cutting any one of several connections gives both ranks an error") {
  for (int cut = 0; cut < 6; ++cut) {
    auto const body = [&](gloo_communicator& comm) {
      meet(comm);
      if (comm.rank() == 0) {
        std::this_thread::sleep_for(100ms);  // The trial's first connections are closed by then.
        shutdown(std::next(detail::connected_sockets().begin(), cut)->second, SHUT_RDWR);
      }
      auto const go_on = [&] {
        for (int i = 0; i < 3; ++i) collective_errors(comm, 400'000);
      };
      CHECK(names_peer(1 - comm.rank(), go_on, {"rank"}));
    };
    CHECK_THROWS_AS(striped_gloo_backend<3>::ranks(2, body, 5s), peer_error);
  }
}

TEST_CASE("a split has the ranks of one color in the order of their keys") {
  gloo_backend::ranks(5, [](gloo_communicator& comm) {
    auto part = comm.split(comm.rank() % 2, -comm.rank());
    auto const expected = comm.rank() % 2 == 0 ? std::vector{4, 2, 0} : std::vector{3, 1};
    CHECK(gather({}, part, comm.rank()) == expected);
    CHECK(collective_errors(comm, 100) == 0);
  });
}

TEST_CASE("ranks meet in any order, and again at the same address") {
  auto const address = free_address();
  each_rank(3, [&](int rank) {
    for (int round = 0; round < 3; ++round) {
      if (rank == round) std::this_thread::sleep_for(200ms);
      gloo_communicator comm(address, rank, 3);
      CHECK(gather({}, comm, rank + round) == std::vector{round, round + 1, round + 2});
    }
  });
}

TEST_CASE("a rank that does not come is named") {
  auto const address = free_address();
  auto const join = [&](int rank) {
    return [&, rank] { gloo_communicator(address, rank, 4, {.startup_deadline = 1s}); };
  };
  CHECK(names_peer(0, join(1), {"rank 0 did not listen at " + address + " within 1000 ms"}));
  each_rank(2, [&](int i) { CHECK(names_peer(1, join(2 * i), {"ranks 1, 3 did not come"})); });
}

TEST_CASE("conflicting options are refused on every rank") {
  auto const address = free_address();
  each_rank(2, [&](int rank) {
    CHECK(rejects([&] { gloo_communicator(address, rank, 2, {.connections = rank}); },
                  {"connections of rank", "give all ranks the same value"}));
  });
}

TEST_CASE("invalid arguments are refused") {
  auto const address = free_address();
  auto const refuses = [](std::string const& where, int rank, gloo_options const& options,
                          std::string_view why) {
    return rejects([&] { gloo_communicator(where, rank, 2, options); }, {why});
  };
  CHECK(refuses("localhost", 0, {}, "expected host:port"));
  CHECK(refuses("127.0.0.1:http", 0, {}, "not a number from 1 to 65535"));
  CHECK(refuses("127.0.0.1:65536", 1, {}, "not a number from 1 to 65535"));
  CHECK(refuses(address, 2, {}, "expected 0 <= rank < size"));
  CHECK(refuses(address, 0, {.deadline = -1s}, "the deadline is negative"));
  CHECK(refuses(address, 0, {.connections = 65}, "expected 0 to 64"));
  auto const in_use = detail::meeting_point({"test", 0, 2}, address, false).listen();
  CHECK(refuses(address, 0, {}, "rank 0 cannot listen at " + address));
}

}  // namespace
}  // namespace scape::testing::over_gloo
