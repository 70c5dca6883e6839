// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>
#include <mpi.h>

#include <algorithm>
#include <array>
#include <chrono>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <limits>
#include <memory>
#include <optional>
#include <span>
#include <stdexcept>
#include <string>
#include <thread>
#include <type_traits>
#include <utility>
#include <vector>

#include <scape/comm/mpi.hpp>
#include <scape/concepts.hpp>
#include <scape/error.hpp>
#include <scape/gather.hpp>
#include <scape/workspace.hpp>

#include "cases/collectives.hpp"
#include "support/allocation_counter.hpp"

namespace {
thread_local std::vector<MPI_Request> cancelled;  // until MPI_Test completes them
thread_local int cancellations = 0;
thread_local MPI_Comm watched = MPI_COMM_NULL;  // until it is freed
thread_local int longest_send = 0;
thread_local bool stalls_next_test = false;
}  // namespace

//! Replaces the library's function through MPI's profiling interface.
int MPI_Cancel(MPI_Request* request) {
  ++cancellations;
  cancelled.push_back(*request);
  return PMPI_Cancel(request);
}
int MPI_Test(MPI_Request* request, int* flag, MPI_Status* status) {
  if (std::exchange(stalls_next_test, false)) std::this_thread::sleep_for(std::chrono::seconds(1));
  auto const tested = *request;
  int const code = PMPI_Test(request, flag, status);
  if (*flag != 0) std::erase(cancelled, tested);
  return code;
}
int MPI_Comm_free(MPI_Comm* comm) {
  if (*comm == watched) watched = MPI_COMM_NULL;
  return PMPI_Comm_free(comm);
}
int MPI_Isend(void const* buf, int count, MPI_Datatype datatype, int dest, int tag, MPI_Comm comm,
              MPI_Request* request) {
  longest_send = std::max(longest_send, count);
  return PMPI_Isend(buf, count, datatype, dest, tag, comm, request);
}

namespace scape::testing {
namespace {

using namespace std::chrono_literals;
using clock = std::chrono::steady_clock;
using comm_t = mpi_communicator;

static_assert(communicator<comm_t> && communicator<mpi_communicator_ref>);
static_assert(!std::copy_constructible<comm_t> && !std::copy_constructible<mpi_handle>);
static_assert(std::is_nothrow_move_constructible_v<mpi_handle>);

host_context const ctx;

TEST_CASE("what is too long for one message comes in pieces") {
  for (bool const progress_thread : {false, true}) {
    for (std::size_t const piece : {1U, 7U, 1000U}) {
      detail::mpi_piece_bytes = piece;
      comm_t comm(MPI_COMM_WORLD, {.progress_thread = progress_thread});
      for (std::int64_t const n : {0, 1, 7, 14, 65, 5003}) {
        if (piece == 1 && n > 100) continue;
        CHECK(collective_errors(comm, n) == 0);
      }
    }
  }
  detail::mpi_piece_bytes = std::numeric_limits<int>::max();
}

TEST_CASE(
    "on long links messages go in eager pieces, and a disagreement still names both lengths") {
  if (world_size() < 2) return;
  auto const usual = std::exchange(detail::mpi_long_trip, 0us);
  comm_t comm(MPI_COMM_WORLD, {.deadline = 3s});
  detail::mpi_long_trip = usual;
  constexpr auto piece = static_cast<int>(detail::mpi_wire::eager_piece);
  longest_send = 0;
  for (int const n : {0, piece, piece + 1, 2 * piece, 200'000}) {
    exchanging<comm_t> all(comm, [n](int, int) { return n; });
    all.handle.wait(ctx);
    CHECK(all.right());
  }
  CHECK(longest_send == piece);
  if (comm.size() != 2) return;
  exchanging<comm_t> unequal(comm, [&](int, int) { return 200'000 + piece * comm.rank(); });
  CHECK(names_peer(1 - comm.rank(), [&] { unequal.handle.wait(ctx); },
                   {"exchange of 200000 bytes", "exchange of 264512 bytes"}));
  MPI_Barrier(MPI_COMM_WORLD);
}

TEST_CASE("with a progress thread a rank that has started and computes delays nobody") {
  comm_t comm(MPI_COMM_WORLD, {.progress_thread = true});
  if (comm.size() != 3) return;
  bool const computes = comm.rank() == 2;
  meet(comm);
  auto const start = clock::now();
  exchanging<comm_t> all(comm, [](int, int) { return 1000000; });
  if (computes) std::this_thread::sleep_for(4000ms);
  all.handle.wait(ctx);
  if (!computes) CHECK(clock::now() - start < 3500ms);
  CHECK(all.right());
}

TEST_CASE("operations do not allocate once as many have been in flight") {
  comm_t comm;
  int const size = comm.size();
  std::vector<std::int64_t> const counts(at(size), 1000);
  std::vector<std::byte> send(at(1000 * size)), recv(send.size()), more(send.size()), out(1000);
  auto const step = [&] {
    auto exchange = comm.exchange(ctx, send, counts, recv, counts);
    auto second = comm.exchange(ctx, send, counts, more, counts);
    exchange.wait(ctx);
    comm.all_gather(ctx, out, recv, counts).wait(ctx);
    second.wait(ctx);
  };
  for (int i = 0; i < 10; ++i) step();
  auto const before = allocation_count.load();
  for (int i = 0; i < 20; ++i) step();
  auto const after = allocation_count.load();
  CHECK(after == before);
}

TEST_CASE("a communicator moves, and lives on a part of the processes") {
  int const me = world_rank();
  MPI_Comm part = MPI_COMM_NULL;
  MPI_Comm_split(MPI_COMM_WORLD, me % 2, me, &part);
  {
    comm_t first(part);
    auto second = std::move(first);
    CHECK(rejects([&] { meet(first); }, {"all_gather", "moved from"}));  // NOLINT
    CHECK(rejects([&] { static_cast<void>(first.native_handle()); }, {"moved from"}));
    first.abort("nobody hears it");
    CHECK(collective_errors(second, 100) == 0);
    CHECK(second.size() == (world_size() + 1 - me % 2) / 2);
    CHECK(second.rank() == me / 2);
  }
  MPI_Comm_free(&part);
}

TEST_CASE("a reference works on its owner's communicator and leaves it as it was") {
  MPI_Comm comm = MPI_COMM_NULL;
  MPI_Comm_dup(MPI_COMM_WORLD, &comm);
  MPI_Comm_set_errhandler(comm, MPI_ERRORS_ARE_FATAL);
  {
    mpi_communicator_ref ref(comm);
    CHECK(ref.native_handle() == comm);
    CHECK(collective_errors(ref, 65) == 0);
  }
  MPI_Errhandler handler = MPI_ERRHANDLER_NULL;
  MPI_Comm_get_errhandler(comm, &handler);
  CHECK(handler == MPI_ERRORS_ARE_FATAL);
  MPI_Comm_free(&comm);
}

TEST_CASE("what no communicator can be made of is refused") {
  auto const make = [](MPI_Comm comm, mpi_options const& options) {
    comm_t const made(comm, options);
  };
  CHECK(rejects([&] { make(MPI_COMM_NULL, {}); }, {"mpi_communicator", "MPI_COMM_NULL"}));
  CHECK(rejects([&] { make(MPI_COMM_WORLD, {.deadline = -1ms}); }, {"deadline is negative"}));
}

TEST_CASE("receives that a failure cancels are completed") {
  if (world_size() < 2) return;
  comm_t comm;
  if (comm.rank() == 0) {
    cancelled.clear();
    cancellations = 0;
    exchanging<comm_t> const unanswered(comm, [](int, int) { return 8; });
    comm.abort("enough");
    CHECK(cancellations == comm.size() - 1);
    CHECK(cancelled.empty());
  }
  MPI_Barrier(MPI_COMM_WORLD);
}

constexpr std::size_t long_message = std::size_t{1} << 22;  // MPI sends it only when asked to

//! Rank 0 sends `message` to rank 1, which does not receive it, and aborts.
void abort_during_send(mpi_operations& comm, std::span<std::byte const> message) {
  if (comm.rank() == 0) {
    std::vector<std::int64_t> const none(at(comm.size()));
    auto counts = none;
    counts[1] = std::ssize(message);
    auto const handle = comm.exchange(ctx, message, counts, {}, none);
    comm.abort("enough");
  }
  MPI_Barrier(MPI_COMM_WORLD);
}

//! Runs collectives until `done` holds on all ranks. Returns false if it never does.
template <class F>
bool eventually(F const& done, comm_t comm = comm_t()) {
  for (int i = 0; i < 10'000; ++i) {
    if (std::ranges::count(gather(ctx, comm, done() ? 1 : 0), 0) == 0) return true;
    std::this_thread::sleep_for(1ms);
  }
  return false;
}

TEST_CASE("a failed send holds only its own buffer, and only until the peer has failed too") {
  if (world_size() < 2) return;
  // Blocks of this size are mapped afresh, so they overlap nothing that MPI holds of earlier cases.
  std::optional<host_buffer> buffer(9 * long_message);
  host_buffer const other(9 * long_message);
  auto const message = buffer->bytes().subspan(1000, long_message);
  std::ranges::fill(buffer->bytes(), std::byte{7});
  auto comm = std::make_unique<comm_t>();
  MPI_Comm const handle = comm->native_handle();
  abort_during_send(*comm, message);
  buffer.reset();
  CHECK_FALSE(detail::is_held_by_mpi(other.bytes()));
  if (world_rank() == 0) {
    REQUIRE(detail::is_held_by_mpi(message));
    CHECK(std::ranges::count(message, std::byte{7}) == std::ssize(message));
  }
  MPI_Barrier(MPI_COMM_WORLD);
  watched = handle;
  comm.reset();
  CHECK(eventually([&] { return watched == MPI_COMM_NULL && !detail::is_held_by_mpi(message); }));
}

TEST_CASE("a rank that stalls while it winds up a failed communicator soon goes on with that") {
  if (world_size() < 2) return;
  comm_t later;
  host_buffer buffer(long_message);
  std::ranges::fill(buffer.bytes(), std::byte{7});
  auto comm = std::make_unique<comm_t>();
  watched = comm->native_handle();
  abort_during_send(*comm, buffer.bytes());
  if (world_rank() == 0) {
    comm.reset();
    stalls_next_test = true;
    detail::mpi_cleanup::flush();
  }
  MPI_Barrier(MPI_COMM_WORLD);
  comm.reset();
  CHECK(eventually([] { return watched == MPI_COMM_NULL; }, std::move(later)));
}

TEST_CASE("one pass starts to discard all pieces of a failed send") {
  if (world_size() != 2) return;  // With more ranks than cores, MPICH's barriers take too long.
  host_buffer buffer(long_message);
  std::ranges::fill(buffer.bytes(), std::byte{7});
  auto const usual = std::exchange(detail::mpi_long_trip, 0us);
  auto comm = std::make_unique<comm_t>();
  detail::mpi_long_trip = usual;
  watched = comm->native_handle();
  abort_during_send(*comm, buffer.bytes());
  comm.reset();
  // On a busy machine, a second lies between two passes. Here only MPI itself runs between them.
  for (int pass = 0; pass < 10; ++pass) {
    detail::mpi_cleanup::flush();
    for (int i = 0; i < 100; ++i) MPI_Barrier(MPI_COMM_WORLD);
  }
  CHECK(watched == MPI_COMM_NULL);
}

TEST_CASE("no peer makes MPI read a failed send from memory that the caller may have freed") {
  if (world_size() < 2) return;
  // On the heap, it might overlap freed memory that MPI holds since an earlier case.
  static std::array<std::byte, long_message> message = {};
  {
    comm_t comm;
    watched = comm.native_handle();
    abort_during_send(comm, message);
  }
  int rounds = 0;
  CHECK(eventually([&] { return ++rounds == 100; }));
  CHECK(detail::is_held_by_mpi(message) == (world_rank() == 0));
  if (world_rank() < 2) CHECK(watched != MPI_COMM_NULL);
}

TEST_CASE("a failed reference leaves its owner's messages alone") {
  if (world_size() < 2) return;
  MPI_Comm comm = MPI_COMM_NULL;  // It stays allocated, because scape's notices are never received.
  MPI_Comm_dup(MPI_COMM_WORLD, &comm);
  int value = 42;
  MPI_Request request = MPI_REQUEST_NULL;
  if (world_rank() == 0) MPI_Isend(&value, 1, MPI_INT, 1, 0, comm, &request);
  mpi_communicator_ref(comm).abort("enough");
  CHECK(eventually([] { return true; }));
  if (world_rank() == 1) MPI_Irecv(&value, 1, MPI_INT, 0, 0, comm, &request);
  MPI_Wait(&request, MPI_STATUS_IGNORE);
}

TEST_CASE("a handle may outlive its failed communicator") {
  if (world_size() < 2) return;
  auto comm = std::make_unique<comm_t>();
  if (world_rank() == 0) {
    exchanging<comm_t> const unanswered(*comm, [](int, int) { return 8; });
    comm.reset();
    CHECK_THROWS_AS(unanswered.handle.wait(ctx), peer_error);
  }
  MPI_Barrier(MPI_COMM_WORLD);
}

TEST_CASE("an exception that destroys a communicator ends the others promptly") {
  if (world_size() < 2) return;
  auto const start = clock::now();
  auto const use = [] {
    comm_t comm;
    if (world_rank() == 1) throw std::runtime_error("boom");
    meet(comm);
  };
  if (world_rank() == 1) {
    CHECK_THROWS_WITH_AS(use(), "boom", std::runtime_error);
  } else {
    CHECK(names_peer(1, use, {"rank 1 failed: an exception destroyed its communicator"}));
  }
  CHECK(clock::now() - start < 10s);
  MPI_Barrier(MPI_COMM_WORLD);
}

}  // namespace
}  // namespace scape::testing
