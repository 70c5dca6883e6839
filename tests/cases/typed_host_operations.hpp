// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Typed collectives and point-to-point messages on the host communicators.

#include <doctest/doctest.h>

#include <algorithm>
#include <array>
#include <chrono>
#include <cstddef>
#include <exception>
#include <random>
#include <span>
#include <thread>
#include <vector>

#include "cases/typed_collectives.hpp"
#include "support/backends.hpp"

namespace scape::testing {

//! Starts messages between all pairs of ranks among long reductions and a byte all_gather, then
//! completes them in an order that differs between the ranks.
template <class Comm>
void check_mixed_operations(Comm& comm) {
  host_context const ctx;
  int const me = comm.rank(), ranks = comm.size();
  auto const message = [](int from, int to, int number) {
    return std::vector<int>(at(number % 3 * 3000), 100 * from + 10 * to + number);
  };
  constexpr int messages = 5;
  std::vector<std::vector<int>> out, in, sums;
  std::vector<std::byte> bytes(at(ranks), static_cast<std::byte>(me));
  std::vector<typename Comm::handle_type> handles;
  for (int number = 0; number < messages; ++number) {
    for (int r = 0; r < ranks; ++r) {
      handles.push_back(
          comm.send(ctx, std::span<int const>(out.emplace_back(message(me, r, number))), r));
    }
    std::span const sum(sums.emplace_back(20000, number));
    handles.push_back(comm.all_reduce(ctx, sum, sum));
  }
  CHECK_FALSE(handles.front().ready(ctx));  // no rank passes the barrier before this one starts it
  comm.barrier(ctx).wait(ctx);
  handles.push_back(comm.all_gather(ctx, std::span(bytes).subspan(at(me), 1), bytes,
                                    std::vector<std::int64_t>(at(ranks), 1)));
  for (int i = 0; i < messages * ranks; ++i) {
    handles.push_back(comm.recv(ctx, std::span(in.emplace_back(out[at(i)].size())), i % ranks));
  }
  std::shuffle(handles.begin(), handles.end(), std::minstd_rand(static_cast<unsigned>(me + 1)));
  while (!handles.front().ready(ctx)) std::this_thread::yield();
  for (auto& handle : handles) handle.wait(ctx);
  for (int i = 0; i < messages * ranks; ++i) CHECK(in[at(i)] == message(i % ranks, me, i / ranks));
  for (int i = 0; i < messages; ++i) CHECK(sums[at(i)] == std::vector<int>(20000, i * ranks));
  CHECK(bytes == make_vector(ranks, [](auto r) { return static_cast<std::byte>(r); }));
}

TEST_CASE_TEMPLATE("typed operations equal a serial reference", Backend, ALL_COMMUNICATORS) {
  static_assert(reduces<typename Backend::communicator, float>);
  static_assert(!reduces<typename Backend::communicator, float, float (*)(float, float)>);
  for (int const ranks : {1, 2, 3, 4, 7, 8}) {
    Backend::ranks(ranks, [](auto& comm) {
      check_typed_arguments<Backend>(comm);
      check_typed_collectives<Backend>(comm);
      check_mixed_operations(comm);
    });
  }
}

//! Runs `body(comm, buffer)` on three ranks, whose communicator must fail.
template <class Backend, class Body>
void check_failure(std::chrono::seconds deadline, Body const& body) {
  if (!Backend::has_ranks(3)) {
    MESSAGE("skipped: needs 3 ranks");
    return;
  }
  static std::array<std::array<float, 4>, 3> buffers;  // MPI may use them after a failure
  auto const rank = [&, of = buffers.data()](auto& comm) {
    body(comm, std::span<float>(of[at(comm.rank())]));
  };
  CHECK_THROWS_AS(Backend::ranks(3, rank, deadline), std::exception);
}

TEST_CASE_TEMPLATE("typed operations that cannot complete fail", Backend, COMMUNICATORS) {
  using namespace std::chrono_literals;
  host_context const ctx;
  SUBCASE("the sender leaves") {
    check_failure<Backend>(60s, [&](auto& comm, std::span<float> data) {
      if (comm.rank() != 0) return;
      CHECK(names_peer(1, [&] { comm.recv(ctx, data, 1).wait(ctx); },
                       {"rank 1 left without starting send of 4 float to rank 0"}));
    });
  }
  SUBCASE("a rank waits for itself") {
    check_failure<Backend>(60s, [&](auto& comm, std::span<float> data) {
      if (comm.rank() != 0) return;
      CHECK(names_peer(0, [&] { comm.recv(ctx, data, 0).wait(ctx); }, {"without having started"}));
    });
  }
  SUBCASE("the two sides differ in length") {
    check_failure<Backend>(2s, [&](auto& comm, std::span<float> data) {
      if (comm.rank() == 0) {
        CHECK(names_peer(1, [&] { comm.recv(ctx, data.first(3), 1).wait(ctx); }, {"3 float"}));
      } else if (comm.rank() == 1) {
        CHECK(names_peer(0, [&] { comm.send(ctx, std::span<float const>(data), 0).wait(ctx); },
                         {"4 float"}));
      }
    });
  }
  SUBCASE("the operators differ") {
    check_failure<Backend>(2s, [&](auto& comm, std::span<float> data) {
      auto const start = [&] {
        return comm.rank() == 1 ? comm.all_reduce(ctx, data, data, maximum())
                                : comm.all_reduce(ctx, data, data);
      };
      CHECK(raises<peer_error>([&] { start().wait(ctx); }, {"all_reduce of 4 float"}));
    });
  }
}

}  // namespace scape::testing
