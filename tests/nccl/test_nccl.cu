// SPDX-License-Identifier: Apache-2.0
#include <scape/comm/nccl.hpp>

#include <doctest/doctest.h>

#include <signal.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstdlib>
#include <memory>
#include <numeric>
#include <span>
#include <stdexcept>
#include <string>
#include <thread>
#include <type_traits>
#include <utility>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/error.hpp>

#include "nccl/channels.hpp"
#include "nccl/creation.hpp"
#include "nccl/nccl_probe.hpp"
#include "nccl/rank_processes.hpp"
#include "nccl/rank_threads.hpp"
#include "support/raises.hpp"
#include "support/rank_data.hpp"
#include "support/warning_log.hpp"

namespace {

using namespace scape::testing;
using namespace std::chrono_literals;
using clock = std::chrono::steady_clock;
using comm_t = scape::nccl_communicator;
using ref_t = scape::nccl_communicator_ref;
using bytes = std::vector<std::byte>;
using counts_t = std::vector<std::int64_t>;
using array = device_array<std::byte>;

static_assert(scape::cuda_communicator<comm_t> && scape::cuda_communicator<ref_t>);
static_assert(!std::is_copy_constructible_v<comm_t> && std::is_nothrow_move_assignable_v<comm_t>);

//! Of tests in which somebody fails. NCCL may need seconds to start on real devices.
scape::nccl_options short_deadline() {
  char const* milliseconds = std::getenv("SCAPE_TEST_NCCL_DEADLINE_MS");
  int const usual = std::getenv("GPULESS_NCCL") == nullptr ? 500 : 10'000;
  return {.deadline = std::chrono::milliseconds(milliseconds ? std::atoi(milliseconds) : usual)};
}

scape::nccl_options const relaxed{.deadline = 60s};
scape::nccl_options const strict = short_deadline();
//! No failure may take longer, whatever the machine does at the same time.
auto const bound = 5 * strict.deadline + 5s;
auto const within = "within " + std::to_string(strict.deadline.count()) + " ms";

//! `wanted` ranks, or as many as there are devices, which is reported as a partial skip.
int some_devices(int wanted = 3) { return has_devices(wanted) ? wanted : devices(); }

//! What rank `from` has for rank `to`, or for all of them.
bytes data_of(int from, std::int64_t count, int to = 0) {
  return make_vector(
      count, [&](auto j) { return static_cast<std::byte>(scramble(7, at(from), at(to), at(j))); });
}

void append(bytes& to, bytes const& more) { to.insert(to.end(), more.begin(), more.end()); }

//! Rank `rank`'s block of `whole`.
std::span<std::byte> block_of(std::span<std::byte> whole, counts_t const& counts, int rank) {
  auto const offset = std::accumulate(counts.begin(), counts.begin() + rank, std::int64_t{0});
  return whole.subspan(at(offset), at(counts[at(rank)]));
}

bytes gathered(counts_t const& counts) {
  bytes all;
  for (int r = 0; r < std::ssize(counts); ++r) append(all, data_of(r, counts[at(r)]));
  return all;
}

//! Into other memory, and in place.
void check_all_gather(comm_t& comm, scape::cuda_context const& ctx, counts_t const& counts) {
  auto const own = data_of(comm.rank(), counts[at(comm.rank())]);
  auto const want = gathered(counts);
  array const send(own), recv(std::ssize(want)), both(std::ssize(want));
  auto const mine = block_of(both.span(), counts, comm.rank());
  copy_memory(mine.data(), own.data(), own.size());
  auto passed = counts;
  auto first = comm.all_gather(ctx, send.view(), recv.span(), passed);
  auto second = comm.all_gather(ctx, mine, both.span(), passed);
  std::ranges::fill(passed, -1);
  first.wait(ctx);
  second.wait(ctx);
  comm.synchronize(ctx);
  CHECK(same_bits(recv.read(), want));
  CHECK(same_bits(both.read(), want));
  CHECK((send.intact() && recv.intact() && both.intact()));
}

//! Rank a sends count(a, b) bytes to rank b.
template <class Count>
void check_exchange(comm_t& comm, scape::cuda_context const& ctx, Count const& count) {
  bytes out, want;
  counts_t send_counts, recv_counts;
  for (int r = 0; r < comm.size(); ++r) {
    send_counts.push_back(count(comm.rank(), r));
    recv_counts.push_back(count(r, comm.rank()));
    append(out, data_of(comm.rank(), send_counts.back(), r));
    append(want, data_of(r, recv_counts.back(), comm.rank()));
  }
  array const send(out), recv(std::ssize(want));
  auto handle = comm.exchange(ctx, send.view(), send_counts, recv.span(), recv_counts);
  std::ranges::fill(send_counts, -1);
  std::ranges::fill(recv_counts, -1);
  handle.wait(ctx);
  comm.synchronize(ctx);
  CHECK(same_bits(recv.read(), want));
  CHECK(same_bits(send.read(), out));
  CHECK((send.intact() && recv.intact()));
}

//! An operation of all ranks that is awaited.
void meet(comm_t& comm, scape::cuda_context const& ctx, std::int64_t count = 100) {
  check_all_gather(comm, ctx, counts_t(at(comm.size()), count));
}

//! A trainer's communicator, ready for use.
ncclComm_t make_native(ncclUniqueId const& id, int rank, int size, int blocking) {
  ncclComm_t native = nullptr;
  ncclConfig_t config = NCCL_CONFIG_INITIALIZER;
  config.blocking = blocking;
  auto state = ncclCommInitRankConfig(&native, size, id, rank, &config);
  while (state == ncclInProgress) state = scape::detail::async_state(native);
  CHECK(state == ncclSuccess);
  return native;
}

//! Runs call(), which fails with an Error, and checks that every later call fails as it did.
template <class Error, class Call>
void check_fails(comm_t& comm, scape::cuda_context const& ctx, Call const& call) {
  auto const begin = clock::now();
  auto const message = message_of<Error>(call);
  CHECK(clock::now() - begin < bound);
  CHECK(message.find("[rank " + std::to_string(comm.rank())) != message.npos);
  auto const again = clock::now();
  CHECK(message_of<Error>([&] { meet(comm, ctx); }) == message);
  CHECK(message_of<Error>([&] { comm.check(); }) == message);
  CHECK(message_of<Error>([&] { comm.synchronize(ctx); }) == message);
  CHECK(clock::now() - again < strict.deadline);
}

}  // namespace

TEST_CASE("operations move the right bytes for every number of ranks") {
  for (int const ranks : {1, 2, 3, 4, 7, 8}) {
    if (!has_devices(ranks)) continue;
    CAPTURE(ranks);
    on_ranks(ranks, relaxed, [&](comm_t& comm, scape::cuda_context const& ctx) {
      CHECK(comm.size() == ranks);
      CHECK(comm.device() == comm.rank());
      counts_t unequal(at(ranks)), one(at(ranks));
      for (int r = 0; r < ranks; ++r) unequal[at(r)] = r % 3 * 21 + r;  // rank 0 has nothing
      one.back() = 300;
      check_all_gather(comm, ctx, counts_t(at(ranks), 37));
      check_all_gather(comm, ctx, unequal);
      check_all_gather(comm, ctx, one);
      check_all_gather(comm, ctx, counts_t(at(ranks), 0));
      check_exchange(comm, ctx, [](int, int) { return 37; });
      check_exchange(comm, ctx, [](int from, int to) { return (5 * from + 3 * to) % 7 * 11; });
      check_exchange(comm, ctx, [&](int from, int to) { return from == 0 && to == ranks - 1; });
      check_exchange(comm, ctx, [](int, int) { return 0; });
      comm.close();
    });
  }
}

TEST_CASE("only a long all-gather of equal blocks uses the ring, and none a broadcast") {
  if (!has_devices(2)) return;
  auto const rings = [](scape::nccl_options const& options) {
    constexpr auto most = scape::detail::direct_gather_bytes / 2;
    nccl_probe probe;
    on_ranks(2, options, [](comm_t& comm, scape::cuda_context const& ctx) {
      for (auto const& counts :
           {counts_t{48, 48}, counts_t{most + 16, most + 16}, counts_t{2 * most, 7}})
        check_all_gather(comm, ctx, counts);
    });
    CHECK(probe.broadcasts == 0);
    return probe.all_gathers - (options.preconnect.value_or(true) ? 2 : 0);
  };
  CHECK(rings({}) == 4);  // two ranks of one machine, in place and out of place
  CHECK(rings({.ring_all_gather = false}) == 0);
  CHECK(rings({.preconnect = false}) == 0);
  CHECK(rings({.preconnect = false, .ring_all_gather = true}) == 4);
}

TEST_CASE("arguments are checked before anything is enqueued") {
  int const ranks = some_devices(2);
  on_ranks(ranks, relaxed, [&](comm_t& comm, scape::cuda_context const& ctx) {
    array const x(10), y(10 * ranks);
    counts_t const counts(at(ranks), 10);
    auto const gather = [&](scape::cuda_context const& on, std::span<std::byte const> send) {
      static_cast<void>(comm.all_gather(on, send, y.span(), counts));
    };
    CHECK(rejects([&] { gather(ctx, x.view().first(9)); },
                  {"all_gather [rank " + std::to_string(comm.rank()), "send is 9, expected 10"}));
    CHECK(rejects(
        [&] {
          gather({cudaStreamPerThread, ctx.scratch}, x.view());
        },
        {"make a stream"}));
    CHECK(rejects(
        [&] {
          auto wrong = counts;
          ++wrong[at(comm.rank())];
          static_cast<void>(comm.exchange(ctx, y.view(), counts, y.span(), wrong));
        },
        {"exchange [rank " + std::to_string(comm.rank()), "recv"}));

    int const other = (comm.device() + 1) % devices();
    if (other != comm.device()) {
      cudaSetDevice(other);
      CHECK(rejects([&] { gather(ctx, x.view()); },
                    {"the current device is " + std::to_string(other) + ", expected " +
                     std::to_string(comm.device())}));
      rank_stream const far;
      CHECK(rejects([&] { gather(far.ctx, x.view()); }, {"the communicator's device"}));
      cudaSetDevice(comm.device());
      if (scape::detail::knows_stream_device()) {
        CHECK(rejects([&] { gather(far.ctx, x.view()); }, {"the device of the context's stream"}));
      } else {
        skip_reasons::get().add("checking a stream's device needs toolkit and driver 12.8");
      }
    }
    meet(comm, ctx);  // all ranks are still at the same operation

    auto moved = std::move(comm);
    CHECK(rejects([&] { gather(ctx, x.view()); }, {"moved from"}));
    meet(moved, ctx);
    moved.close();
    CHECK(rejects([&] { meet(moved, ctx); }, {"closed"}));
    CHECK(rejects([&] { moved.check(); }, {"closed"}));
  });
}

TEST_CASE("a handle orders another stream behind the operation") {
  on_ranks(some_devices(), relaxed, [](comm_t& comm, scape::cuda_context const& ctx) {
    rank_stream const other, third;
    counts_t const counts(at(comm.size()), 100);
    auto const want = gathered(counts);
    for (int round = 0; round < 3; ++round) {
      array const source(data_of(comm.rank(), 100)), x(100), all(std::ssize(want)),
          copy(std::ssize(want));
      delay(ctx.stream, 20);
      enqueue_copy(x.span(), source.view(), ctx.stream);
      auto handle = comm.all_gather(ctx, x.view(), all.span(), counts);
      for (auto const* const waiting : {&other, &third}) {
        handle.wait(waiting->ctx);
        enqueue_copy(copy.span(), all.view(), waiting->ctx.stream);
        comm.synchronize(waiting->ctx);
        CHECK(same_bits(copy.read(), want));
      }
      static_cast<void>(comm.all_gather(ctx, x.view(), all.span(), counts));  // not waited for
      comm.synchronize(ctx);
    }
  });
}

TEST_CASE("operations are captured and replayed") {
  on_ranks(some_devices(), relaxed, [](comm_t& comm, scape::cuda_context const& ctx) {
    rank_stream const other;
    auto const ranks = comm.size(), rank = comm.rank();
    // Every round passes x on to the next rank; then all ranks see a part of every x.
    counts_t to_next(at(ranks)), from_last(at(ranks)), parts(at(ranks));
    to_next[at((rank + 1) % ranks)] = from_last[at((rank + ranks - 1) % ranks)] = 50;
    std::iota(parts.begin(), parts.end(), 10);
    array const x(data_of(rank, 50)), y(50), all(std::ssize(gathered(parts)));
    cudaGraph_t graph = nullptr;
    cudaGraphExec_t replay = nullptr;
    CHECK(cudaStreamBeginCapture(ctx.stream, cudaStreamCaptureModeThreadLocal) == cudaSuccess);
    comm.exchange(ctx, x.view(), to_next, y.span(), from_last).wait(other.ctx);
    enqueue_copy(x.span(), y.view(), other.ctx.stream);
    auto const part = x.view().first(at(parts[at(rank)]));
    comm.all_gather(other.ctx, part, all.span(), parts).wait(ctx);
    CHECK(cudaStreamEndCapture(ctx.stream, &graph) == cudaSuccess);
    CHECK(cudaGraphInstantiate(&replay, graph, 0) == cudaSuccess);
    CHECK(same_bits(x.read(), data_of(rank, 50)));
    for (int round = 1; round < 4; ++round) {
      CHECK(cudaGraphLaunch(replay, ctx.stream) == cudaSuccess);
      comm.synchronize(ctx);
      bytes want;
      for (int r = 0; r < ranks; ++r) {
        append(want, data_of((r + 3 * ranks - round) % ranks, parts[at(r)]));
      }
      CHECK(same_bits(all.read(), want));
    }
    CHECK(cudaGraphExecDestroy(replay) == cudaSuccess);
    CHECK(cudaGraphDestroy(graph) == cudaSuccess);
    meet(comm, ctx);
  });
}

TEST_CASE("one thread drives all ranks") {
  for (int const ranks : {1, 2, 4}) {
    if (!has_devices(ranks)) continue;
    CAPTURE(ranks);
    std::vector<int> numbers(at(ranks));
    std::iota(numbers.rbegin(), numbers.rend(), 0);  // rank 0 on the last device
    cudaSetDevice(0);
    auto comms = comm_t::all(numbers, relaxed);
    int current = -1;
    cudaGetDevice(&current);
    CHECK(current == 0);
    CHECK(std::ssize(comms) == ranks);

    struct state {
      explicit state(int rank, counts_t const& counts)
          : x(data_of(rank, counts[at(rank)])),
            all(std::ssize(gathered(counts))),
            copy(counts[at(rank)]) {}
      rank_stream first, second;
      array x, all, copy;
    };
    counts_t counts(at(ranks)), to_self(at(ranks));
    std::iota(counts.begin(), counts.end(), 10);
    std::vector<std::unique_ptr<state>> states(at(ranks));
    auto const each = [&](auto const& f) {
      for (int r = 0; r < ranks; ++r) {
        cudaSetDevice(numbers[at(r)]);
        f(r, comms[at(r)]);
      }
    };
    each([&](int r, comm_t& comm) {
      CHECK(comm.rank() == r);
      CHECK(comm.device() == numbers[at(r)]);
      states[at(r)] = std::make_unique<state>(r, counts);
    });
    std::vector<scape::nccl_handle> handles;
    scape::nccl_group group;
    each([&](int r, comm_t& comm) {
      auto& [first, second, x, all, copy] = *states[at(r)];
      delay(first.ctx.stream, 5);
      handles.push_back(comm.all_gather(first.ctx, x.view(), all.span(), counts));
      auto own = to_self;
      own[at(r)] = counts[at(r)];
      static_cast<void>(comm.exchange(first.ctx, x.view(), own, copy.span(), own));
    });
    group.end();
    each([&](int r, comm_t& comm) {
      auto& [first, second, x, all, copy] = *states[at(r)];
      handles[at(r)].wait(second.ctx);
      comm.synchronize(second.ctx);
      CHECK(same_bits(all.read(), gathered(counts)));
      CHECK(same_bits(copy.read(), x.read()));
    });
    each([&](int r, comm_t&) { states[at(r)].reset(); });
    cudaSetDevice(0);
  }
}

TEST_CASE("a trainer's communicator is used and left alone") {
  int const ranks = some_devices();
  for (int const blocking : {0, 1}) {
    CAPTURE(blocking);
    auto const id = scape::nccl_unique_id();
    on_devices(ranks, [&](int r) {
      auto const native = make_native(id, r, ranks, blocking);
      rank_stream const s;
      for (int user = 0; user < 2; ++user) {
        ref_t ref(native, relaxed);
        CHECK(ref.rank() == r);
        CHECK(ref.size() == ranks);
        meet(ref, s.ctx);
        check_exchange(ref, s.ctx, [](int from, int to) { return from + to; });
        ref.check();
        ref.close();
      }
      CHECK(ncclCommDestroy(native) == ncclSuccess);
    });
  }
}

TEST_CASE("a trainer's communicator is split") {
  int const ranks = some_devices(4);
  for (int const version : {0, NCCL_VERSION(2, 19, 3)}) {
    for (int const blocking : {0, 1}) {
      CAPTURE(version);
      CAPTURE(blocking);
      nccl_probe probe;
      probe.version = version;
      auto const id = scape::nccl_unique_id();
      on_devices(ranks, [&](int r) {
        auto const native = make_native(id, r, ranks, blocking);
        rank_stream const s;
        CHECK(rejects([&] { comm_t::split(native, -1, 0); }, {"split", "color is negative"}));
        CHECK(rejects([&] { comm_t::split(nullptr, 0, 0); }, {"split", "null"}));
        auto part = comm_t::split(native, r % 2, -r);
        CHECK(part.size() == (ranks + 1 - r % 2) / 2);
        CHECK(part.rank() == part.size() - 1 - r / 2);
        meet(part, s.ctx);
        part.close();
        ref_t parent(native);
        meet(parent, s.ctx);
        CHECK(ncclCommDestroy(native) == ncclSuccess);
      });
      CHECK(probe.destroyed == 2 * ranks);
    }
  }
}

TEST_CASE("an old NCCL cannot create communicators") {
  nccl_probe probe;
  probe.version = NCCL_VERSION(2, 26, 5);
  CHECK(raises<scape::nccl_error>([] { comm_t(scape::nccl_unique_id(), 0, 1); },
                                  {"2.27 or later, found 2.26", "nccl_communicator_ref"}));
}

TEST_CASE("start-up gets ten minutes unless the timeout was shortened") {
  auto const startup = [](scape::nccl_options const& options) {
    return scape::detail::nccl_timeouts(options).startup;
  };
  CHECK((startup({}) == 10min));
  CHECK((startup({.deadline = 2min}) == 10min));
  CHECK((startup({.deadline = 1h}) == 1h));
  CHECK((startup({.deadline = 5s}) == 5s));
  CHECK((startup({.deadline = 5s, .startup_deadline = 1min}) == 1min));
  CHECK(rejects([&] { startup({.startup_deadline = -1ms}); }, {"negative"}));
}

TEST_CASE("the timeout restarts while the device makes progress") {
  on_ranks(1, {.deadline = 1s, .startup_deadline = 1min},
           [](comm_t& comm, scape::cuda_context const& ctx) {
             meet(comm, ctx);
             array const x(data_of(0, 16)), y(16);
             for (int step = 0; step < 15; ++step) {
               delay(ctx.stream, 100);
               comm.all_gather(ctx, x.view(), y.span(), counts_t{16}).wait(ctx);
             }
             comm.synchronize(ctx);
             CHECK(same_bits(y.read(), x.read()));
           });
}

TEST_CASE("a long wait for the device names the peer while it lasts, and tells of its end") {
  if (!has_devices(2)) return;
  auto const usual = std::exchange(scape::detail::long_wait_time, 20ms);
  warning_log const log;
  std::atomic<std::ptrdiff_t> before = -1;
  on_ranks(2, relaxed, [&](comm_t& comm, scape::cuda_context const& ctx) {
    meet(comm, ctx);
    auto const lines = [] { return warning_log::count("s for rank 1; a rank is late"); };
    if (comm.rank() == 0) before = lines();
    while (comm.rank() == 1 && (before < 0 || lines() == before)) std::this_thread::sleep_for(1ms);
    meet(comm, ctx);
  });
  CHECK(log.count("s for rank 1; a rank is late") > 0);
  CHECK(log.count("wait for rank 1 has ended") == log.count("s for rank 1; a rank is late"));
  scape::detail::long_wait_time = usual;
}

TEST_CASE("one thread closes all ranks in turn, although finalizing waits for all of them") {
  if (!has_devices(2)) return;
  nccl_probe probe;
  probe.finalize_barrier = 2;
  auto comms = comm_t::all(std::array{0, 1});
  rank_stream const s;
  array const x(data_of(0, 16)), y(16);
  counts_t const own{16, 0};
  delay(s.ctx.stream, 50);
  scape::nccl_group group;
  auto const handle = comms[0].exchange(s.ctx, x.view(), own, y.span(), own);
  group.end();
  handle.wait(s.ctx);
  comms[0].close();
  CHECK(same_bits(y.read(), x.read()));
  CHECK(rejects([&] { comms[0].check(); }, {"closed"}));
  CHECK(probe.destroyed == 0);
  comms.clear();
  CHECK(probe.destroyed == 2);
  CHECK(probe.aborted == 0);
}

TEST_CASE("failure: a rank of all() is aborted after another has closed") {
  if (!has_devices(2)) return;
  nccl_probe probe;
  probe.finalize_barrier = 2;
  auto comms = comm_t::all(std::array{0, 1});
  comms[0].close();
  comms[1].abort("enough");
  comms.clear();
  CHECK(probe.aborted == 2);
}

TEST_CASE("failure: check and abort leave NCCL alone until the group ends") {
  nccl_probe probe;
  on_ranks(1, relaxed, [&](comm_t& comm, scape::cuda_context const& ctx) {
    array const x(16), y(16);
    scape::nccl_group group;
    static_cast<void>(comm.all_gather(ctx, x.view(), y.span(), counts_t{16}));
    scape::nccl_group().end();  // an inner group releases nothing
    CHECK(rejects([&] { comm.close(); }, {"nccl_group is open"}));
    int const queries = probe.queries;
    std::thread([&] {
      comm.check();
      comm.abort("the watchdog barked");
      std::this_thread::sleep_for(50ms);
    }).join();
    CHECK(probe.queries == queries);
    CHECK(probe.aborted == 0);
    group.end();
    CHECK(raises<scape::nccl_error>([&] { comm.synchronize(ctx); }, {"the watchdog barked"}));
  });
  CHECK(probe.aborted == 1);
}

TEST_CASE("failure: the start-up timeout covers a slow start and nothing after it") {
  if (!has_devices(2)) return;
  auto const id = scape::nccl_unique_id();
  std::atomic<bool> over = false;
  on_devices(2, [&](int r) {
    auto const dawdle = [&] { std::this_thread::sleep_for(r * 200ms); };
    rank_stream const s;
    dawdle();
    comm_t comm(id, r, 2, {.deadline = 100ms, .startup_deadline = 1min});
    dawdle();
    meet(comm, s.ctx);
    dawdle();
    check_exchange(comm, s.ctx, [](int, int) { return 16; });
    if (r == 0) {
      CHECK(raises<scape::peer_error>([&] { meet(comm, s.ctx); }, {"within 100 ms"}));
      over = true;
    }
    while (!over) std::this_thread::sleep_for(1ms);
  });
}

TEST_CASE("failure: a rank comes too late to a split") {
  if (!has_devices(2)) return;
  for (int const blocking : {0, 1}) {
    nccl_probe probe;
    if (blocking == 1) probe.version = NCCL_VERSION(2, 19, 3);  // the child blocks too
    CAPTURE(blocking);
    auto const id = scape::nccl_unique_id();
    std::atomic<bool> over = false;
    on_devices(2, [&](int r) {
      auto const native = make_native(id, r, 2, blocking);
      if (r == 0) {
        CHECK(raises<scape::peer_error>([&] { comm_t::split(native, 0, 0, {.deadline = 100ms}); },
                                        {"split [rank 0 of 2]", "did not come within 100 ms"}));
        over = true;
        return;  // its parent is unusable, and leaks
      }
      while (!over) std::this_thread::sleep_for(1ms);
      comm_t::split(native, 0, 0, {.preconnect = false}).abort("the peer has given up");
      CHECK(ncclCommAbort(native) == ncclSuccess);
    });
  }
}

TEST_CASE("ranks are processes") {
  for (int const status : run_processes("work", some_devices(), scape::nccl_unique_id())) {
    CHECK(status == 0);
  }
}

TEST_CASE("failure: ranks and devices that cannot be") {
  auto const id = scape::nccl_unique_id();
  CHECK(raises<scape::nccl_error>([&] { comm_t(id, 2, 2); }, {"[rank 2 of 2]"}));
  CHECK(rejects([&] { comm_t(id, 0, 1, {.deadline = -1ms}); }, {"deadline is negative"}));
  CHECK(raises<scape::nccl_error>([] { ref_t{nullptr}; }, {"nccl_communicator_ref"}));
  CHECK(raises<scape::cuda_error>(
      [] {
        comm_t::all(std::array{0, 1000}, strict);
      },
      {"[rank 1 of 2]", "cudaErrorInvalidDevice"}));
  CHECK(raises<scape::error>([] { comm_t::all(std::array{0, 0}, strict); }, {"nccl"}));
}

TEST_CASE("failure: a rank does not come") {
  int const ranks = some_devices();
  auto const id = scape::nccl_unique_id();
  on_devices(std::max(1, ranks - 1), [&](int r) {
    auto const begin = clock::now();
    CHECK(raises<scape::peer_error>([&] { comm_t(id, r, std::max(2, ranks), strict); },
                                    {"[rank " + std::to_string(r), "ranks did not come", within}));
    CHECK(clock::now() - begin < bound);
  });
}

TEST_CASE("failure: an invalidated capture does not end the communicator") {
  on_ranks(some_devices(2), relaxed, [](comm_t& comm, scape::cuda_context const& ctx) {
    array const x(20), y(20 * comm.size());
    counts_t const counts(at(comm.size()), 20);
    auto const gather = [&] { comm.all_gather(ctx, x.view(), y.span(), counts).wait(ctx); };
    CHECK(cudaStreamBeginCapture(ctx.stream, cudaStreamCaptureModeThreadLocal) == cudaSuccess);
    CHECK(rejects([&] { comm.synchronize(ctx); }, {"synchronize", "being captured"}));
    gather();
    CHECK(cudaStreamSynchronize(ctx.stream) != cudaSuccess);
    CHECK(rejects(gather, {"all_gather", "invalidated"}));
    CHECK(rejects([&] { comm.synchronize(ctx); }, {"synchronize", "invalidated"}));
    cudaGraph_t graph = nullptr;
    CHECK(cudaStreamEndCapture(ctx.stream, &graph) == cudaErrorStreamCaptureInvalidated);
    meet(comm, ctx);
  });
}

TEST_CASE("failure: a rank leaves") {
  on_ranks(some_devices(), strict, [](comm_t& comm, scape::cuda_context const& ctx) {
    meet(comm, ctx);
    if (comm.rank() == comm.size() - 1) return;
    check_fails<scape::peer_error>(comm, ctx, [&] { meet(comm, ctx); });
  });
}

TEST_CASE("failure: an exception destroys a communicator") {
  on_ranks(some_devices(2), strict, [](comm_t& comm, scape::cuda_context const& ctx) {
    meet(comm, ctx);
    if (comm.rank() == 0) {
      try {
        auto const lost = std::move(comm);
        throw std::runtime_error("elsewhere");
      } catch (std::runtime_error const&) {
      }
    } else {
      check_fails<scape::peer_error>(comm, ctx, [&] { meet(comm, ctx); });
    }
  });
}

TEST_CASE("failure: an exception destroys an operation, whose memory goes next") {
  if (!has_devices(2)) return;
  std::atomic<bool> over = false;
  on_ranks(2, strict, [&](comm_t& comm, scape::cuda_context const& ctx) {
    meet(comm, ctx);
    if (comm.rank() == 1) {
      while (!over) std::this_thread::sleep_for(1ms);
      return check_fails<scape::peer_error>(comm, ctx, [&] {
        for (;;) meet(comm, ctx, 16);  // the lost one may still arrive
      });
    }
    try {
      array const x(data_of(0, 16)), y(32);
      auto const lost = comm.all_gather(ctx, x.view(), y.span(), counts_t{16, 16});
      throw std::runtime_error("elsewhere");
    } catch (std::runtime_error const&) {
    }
    CHECK(raises<scape::error>([&] { comm.check(); }, {"an exception destroyed an operation"}));
    over = true;
  });
}

TEST_CASE("failure: another thread aborts while one waits") {
  if (!has_devices(2)) return;
  on_ranks(2, strict, [](comm_t& comm, scape::cuda_context const& ctx) {
    if (comm.rank() == 1) {
      check_fails<scape::peer_error>(comm, ctx, [&] {
        std::this_thread::sleep_for(150ms);
        for (;;) meet(comm, ctx);
      });
      return;
    }
    std::thread watchdog([&] {
      std::this_thread::sleep_for(50ms);
      comm.abort("the watchdog barked");
    });
    check_fails<scape::error>(comm, ctx, [&] { meet(comm, ctx); });
    CHECK(raises<scape::error>([&] { comm.check(); }, {"abort", "the watchdog barked"}));
    watchdog.join();
  });
}

TEST_CASE("failure: an abort ends the first operation of the other ranks of its process") {
  if (!has_devices(2)) return;
  on_ranks(2, relaxed, [](comm_t& comm, scape::cuda_context const& ctx) {
    if (comm.rank() == 0)
      return check_fails<scape::peer_error>(comm, ctx, [&] { meet(comm, ctx); });
    std::this_thread::sleep_for(200ms);
    comm.abort("enough");
  });
}

TEST_CASE("failure: a wait on one level of a hierarchy ends when the other level fails") {
  if (nccl_is_stand_in()) return skip_reasons::get().add("the stand-in ends such a wait itself");
  if (!has_devices(2)) return;
  on_ranks(2, relaxed, [](comm_t& node, scape::cuda_context const& ctx) {
    array const x(16), y(32);
    scape::hierarchy<comm_t> ranks(std::move(node), comm_t(scape::nccl_unique_id(), 0, 1));
    meet(ranks.within_node(), ctx);
    if (ranks.rank() == 1) return ranks.abort("enough");
    check_fails<scape::peer_error>(ranks.within_node(), ctx, [&] {
      ranks.within_node().all_gather(ctx, x.view(), y.span(), counts_t{16, 16}).wait(ctx);
      ranks.between_nodes().synchronize(ctx);
    });
    auto const ask_between = [&] {
      scape::detail::on_level(ranks, scape::detail::level::between_nodes,
                              [&] { ranks.between_nodes().check(); });
    };
    CHECK(raises<scape::peer_error>(ask_between, {"within the node"}));
  });
}

TEST_CASE("failure: ranks disagree about the counts") {
  if (!nccl_is_stand_in()) return skip_reasons::get().add("NVIDIA's NCCL need not detect this");
  if (!has_devices(2)) return;
  on_ranks(some_devices(), strict, [](comm_t& comm, scape::cuda_context const& ctx) {
    check_fails<scape::error>(comm, ctx, [&] { meet(comm, ctx, 10 + comm.rank()); });
  });
  on_ranks(some_devices(), strict, [](comm_t& comm, scape::cuda_context const& ctx) {
    check_fails<scape::error>(comm, ctx, [&] {
      check_exchange(comm, ctx,
                     [&](int from, int to) { return from == to ? 10 : 10 + comm.rank(); });
    });
  });
}

TEST_CASE("failure: a peer is late") {
  if (!has_devices(2)) return;
  std::atomic<int> waiting = some_devices() - 1;
  on_ranks(waiting + 1, strict, [&](comm_t& comm, scape::cuda_context const& ctx) {
    meet(comm, ctx);
    if (comm.rank() == 0) {
      while (waiting > 0) std::this_thread::sleep_for(1ms);
      // What the others have sent may still arrive.
      check_fails<scape::peer_error>(comm, ctx, [&] {
        for (;;) meet(comm, ctx);
      });
      return;
    }
    check_fails<scape::peer_error>(comm, ctx, [&] { meet(comm, ctx); });
    --waiting;
  });
}

TEST_CASE("failure: a graph outlives its communicator's failure") {
  if (!has_devices(2)) return;
  on_ranks(2, strict, [](comm_t& comm, scape::cuda_context const& ctx) {
    array const x(16), y(32);
    cudaGraph_t graph = nullptr;
    cudaGraphExec_t replay = nullptr;
    cudaStreamBeginCapture(ctx.stream, cudaStreamCaptureModeThreadLocal);
    comm.all_gather(ctx, x.view(), y.span(), counts_t{16, 16}).wait(ctx);
    cudaStreamEndCapture(ctx.stream, &graph);
    cudaGraphInstantiate(&replay, graph, 0);
    meet(comm, ctx);
    if (comm.rank() == 0) {
      check_fails<scape::peer_error>(comm, ctx, [&] {
        cudaGraphLaunch(replay, ctx.stream);
        comm.synchronize(ctx);
      });
    }
    cudaGraphExecDestroy(replay);
    cudaGraphDestroy(graph);
  });
}

TEST_CASE("failure: a trainer's communicator is not aborted") {
  if (!has_devices(2)) return;
  auto const id = scape::nccl_unique_id();
  std::atomic<bool> seen = false;
  on_devices(2, [&](int r) {
    auto const native = make_native(id, r, 2, 0);
    rank_stream const s;
    ref_t ref(native, strict);
    meet(ref, s.ctx);  // or NCCL would wait for the late rank while it connects, on the host
    if (r == 1) {
      while (!seen) std::this_thread::sleep_for(1ms);
      meet(ref, s.ctx);
    } else {
      array const x(data_of(0, 100)), y(200);
      counts_t const counts{100, 100};
      ref.all_gather(s.ctx, x.view(), y.span(), counts).wait(s.ctx);
      ref.all_gather(s.ctx, x.view(), y.span(), counts).wait(s.ctx);
      CHECK(raises<scape::peer_error>([&] { ref.synchronize(s.ctx); }, {"not done", within}));
      CHECK(raises<scape::peer_error>([&] { ref.check(); }, {"not done", within}));
      seen = true;
      CHECK(cudaStreamSynchronize(s.ctx.stream) == cudaSuccess);  // it was only late
      CHECK(same_bits(y.read(), gathered(counts)));
      ref_t(native, strict).check();
    }
    CHECK(ncclCommDestroy(native) == ncclSuccess);
  });
}

TEST_CASE("failure: a rank's process is killed") {
  if (!has_devices(2)) return;
  auto const statuses = run_processes("die", some_devices(), scape::nccl_unique_id());
  for (int r = 0; r < std::ssize(statuses); ++r) {
    CAPTURE(r);
    auto const status = statuses[at(r)];
    CHECK((r == 1 ? WIFSIGNALED(status) && WTERMSIG(status) == SIGKILL : status == 0));
  }
}

TEST_CASE("failure: a kernel faults") {
  if (!has_devices(2)) return;
  for (int const status : run_processes("fault", 2, scape::nccl_unique_id())) CHECK(status == 0);
}

TEST_CASE("failure: a device fault is not reported as a lost or late peer") {
  for (auto const* const task : {"fault_and_lost_peer", "fault_and_timeout"}) {
    CHECK(run_processes(task, 1, scape::nccl_unique_id()).front() == 0);
  }
}

namespace {

__global__ void write(int* out) { *out = 1; }

}  // namespace

//! What the rank processes run.
TEST_CASE("process rank" * doctest::skip()) {
  auto const self = this_process();
  if (self.size == 0) return;
  cudaSetDevice(self.rank);
  if (self.task == "distant") return check_distant_ranks(self);
  rank_stream const s;
  comm_t comm(self.id, self.rank, self.size, self.task == "work" ? relaxed : strict);
  meet(comm, s.ctx);
  if (self.task == "work") {
    check_exchange(comm, s.ctx, [](int from, int to) { return 20 * from + to; });
    comm.close();
  } else if (self.task.starts_with("fault_and")) {
    write<<<1, 1, 0, s.ctx.stream>>>(nullptr);
    CHECK(cudaStreamSynchronize(s.ctx.stream) == cudaErrorIllegalAddress);
    nccl_probe probe;
    probe.async_error = self.task == "fault_and_timeout" ? ncclInProgress : ncclRemoteError;
    CHECK(raises<scape::cuda_error>([&] { comm.close(); },
                                    {"this rank's device has failed", "cudaErrorIllegalAddress"}));
    CHECK(raises<scape::cuda_error>([&] { comm.check(); }, {"cudaErrorIllegalAddress"}));
  } else if (self.rank != 1) {
    check_fails<scape::peer_error>(comm, s.ctx, [&] { meet(comm, s.ctx); });
  } else if (self.task == "die") {
    raise(SIGKILL);
  } else {
    write<<<1, 1, 0, s.ctx.stream>>>(nullptr);
    CHECK(raises<scape::cuda_error>([&] { comm.synchronize(s.ctx); }, {"cudaErrorIllegalAddress"}));
  }
}
