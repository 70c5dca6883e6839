// SPDX-License-Identifier: Apache-2.0
// Device buffers over a host communicator.
#include <scape/comm/host_staged.hpp>

#include <doctest/doctest.h>

#include <atomic>
#include <barrier>
#include <chrono>
#include <cstdlib>
#include <deque>
#include <future>
#include <memory>
#include <optional>
#include <thread>
#include <vector>

#include <scape/hierarchy/nccl.hpp>
#include <scape/scape.cuh>
#ifdef SCAPE_TEST_WITH_MPI
#include <scape/comm/mpi.hpp>
#endif

#include "cases/sparse_collectives.hpp"
#include "support/backends.hpp"
#include "support/collective_checks.hpp"
#include "support/damping_rig.hpp"
#include "support/raises.hpp"
#include "support/regroup_rig.hpp"
#include "support/runtime_calls.hpp"
#include "support/staged_backend.cuh"
#include "support/sweep.hpp"

namespace scape::testing::staged {
namespace {

using namespace std::chrono_literals;
using staged_comm = staged_backend::communicator;
template <class C>
using device_trainer = delays::trainer<cuda_backend, C>;

constexpr sparse_optimizer_options recommended{
    .max_norm = 30, .buckets = 3, .delay = 1, .damping = 2};

//! Returns the weights after a run with a skipped step, a resume and a flush.
template <class C>
std::vector<float> trained(C& comm, sparse_optimizer_options const& o) {
  auto const l = damping::matrix_layout(comm.size());
  device_trainer<C> r(comm, l, o);
  for (int t = 0; t < 4; ++t) r.step(r.read(), /*nan_rank=*/t == 1 ? 0 : -1);
  if constexpr (detail::stages_through_host<C>)
    CHECK(comm.pinned_bytes() == r.opt.pinned_bytes(l, o));
  r.load(r.saved(), r.read());
  r.step(r.read(), -1, /*flush=*/true);
  r.deliver();
  r.opt.synchronize();
  return r.read();
}

//! Returns rank 0's result of trained() over NCCL, or nothing if there are too few devices.
std::optional<std::vector<float>> trained_on_nccl(int ranks, sparse_optimizer_options const& o) {
  std::optional<std::vector<float>> weights;
  nccl_backend::ranks(ranks, [&](auto& comm) {
    auto own = trained(comm, o);
    if (comm.rank() == 0) weights = std::move(own);
  });
  return weights;
}

TEST_CASE("steps through the host give NCCL's weights, in the pinned memory that they reserved") {
  sparse_optimizer_options const all[] = {
      recommended,
      {.max_norm = 30, .delay = 1, .damping = 2},
      {.ramp_steps = 2, .offload_residual = true, .buckets = 3, .overlap_forward = true},
      {.ramp_steps = 1, .format = wire::float32, .lag = 2}};
  sweep points;
  for (int mode = 0; auto const& o : all) {
    int const ranks = 2 + mode++ % 2;
    if (points.skips()) continue;
    CAPTURE(mode);
    regroups::witness weights;
    staged_backend::ranks(ranks, [&](auto& comm) { weights.sees(0, trained(comm, o)); });
    if (auto const expected = trained_on_nccl(ranks, o)) CHECK(same_bits(weights[0], *expected));
  }
}

#ifdef SCAPE_TEST_WITH_MPI
// Another test runs this case under mpiexec.
TEST_CASE("steps through MPI give NCCL's weights" * doctest::skip()) {
  int argc = 0;
  char** argv = nullptr;
  cuda_stream const owned;
  auto* const stream = owned.get();
  auto const layout = damping::matrix_layout(2);
  auto const options = recommended;
#include "transports_1.inc"
  auto const weights = trained(comm, recommended);
  if (comm.rank() != 0) return;
  if (auto const expected = trained_on_nccl(2, recommended)) CHECK(same_bits(weights, *expected));
}
#endif

TEST_CASE("the primitives run through the host") {
  with_rigs<staged_backend>(3, {random_layout(5, 3, 2000), 0.1}, [](auto& r) {
    check_reduce_scatter(r, wire::float4);
    check_all_gather<float>(r, wire::ternary);
  });
}

TEST_CASE("staged operations of any size wait in any order, and precede direct ones") {
  run_threads(3, [](thread_communicator& host) {
    host_staged_communicator comm(host);
    rank_stream const s;
    auto const bytes = [](int from, int to, int i) -> std::int64_t {
      return (from * 5 + to * 3 + i) % 4 * std::int64_t{40 + i};
    };
    struct transfer {
      blocks sent, expected;
      device_array<std::byte> out, in;
      decltype(comm)::handle_type handle = {};
    };
    std::deque<transfer> all;
    for (int i = 0; i < 70; ++i) {  // more than the queue holds
      bool const gathers = i % 2 == 0;
      int const own = comm.rank(), self = gathers ? 0 : own;
      blocks sent(gathers ? std::vector{bytes(own, 0, i)}
                          : counts_of(3, [&](int r) { return bytes(own, r, i); }));
      blocks expected(counts_of(3, [&](int r) { return bytes(r, self, i); }));
      for (int r = 0; r < std::ssize(sent.counts); ++r) fill(sent.block(r), own, r);
      for (int r = 0; r < 3; ++r) fill(expected.block(r), r, self);
      std::vector const values(sent.whole().begin(), sent.whole().end());
      all.push_back({sent, expected, device_array(values),
                     device_array<std::byte>(std::ssize(expected.whole()))});
      auto& t = all.back();
      t.handle =
          gathers ? comm.all_gather(s.ctx, t.out.view(), t.in.span(), expected.counts)
                  : comm.exchange(s.ctx, t.out.view(), sent.counts, t.in.span(), expected.counts);
    }
    CHECK(gather(host_context(), host, host.rank()) == std::vector{0, 1, 2});
    for (; !all.empty(); comm.rank() == 0 ? all.pop_back() : all.pop_front()) {
      auto& t = comm.rank() == 0 ? all.back() : all.front();
      t.handle.wait(s.ctx);
      CHECK(t.handle.ready(s.ctx));
      CHECK(std::ranges::equal(t.in.read(), t.expected.whole()));
      CHECK(t.in.intact());
    }
    CHECK(comm.pinned_bytes() <= 4 * 3 * 110);  // that of the largest operation
  });
}

//! Rank 1 holds its message back. Returns whether rank 0's step returns and its device becomes idle
//! within `patience`.
template <class Backend>
bool is_idle_beside_a_late_peer(std::chrono::milliseconds patience) {
  std::promise<void> measured;
  std::barrier<> both(2);
  bool is_idle = false;
  Backend::ranks(2, [&]<class C>(C& comm) {
    device_trainer<C> r(comm, damping::matrix_layout(2), recommended);
    for (int t = 0; t < 2; ++t) r.step();
    r.opt.synchronize();
    both.arrive_and_wait();
    if (comm.rank() == 1) measured.get_future().wait();
    auto const before = calls_of_thread;
    r.enqueue();
    CHECK(calls_of_thread.allocations == before.allocations);
    CHECK(calls_of_thread.waits == before.waits);
    if (comm.rank() == 0) {
      auto const idle = std::async(std::launch::async, [] {
        // The background thread needs time to enqueue all that does not depend on the peer.
        std::this_thread::sleep_for(300ms);
        cudaDeviceSynchronize();
      });
      is_idle = idle.wait_for(patience) == std::future_status::ready;
      measured.set_value();
    }
    r.deliver();
    r.opt.synchronize();
  });
  return is_idle;
}

TEST_CASE("the device is idle while a message is held back, but not over NCCL") {
  CHECK(is_idle_beside_a_late_peer<staged_backend>(30s));
  if (has_devices(2)) CHECK_FALSE(is_idle_beside_a_late_peer<nccl_backend>(2s));
}

TEST_CASE("an operation that outgrows the pinned memory keeps the guard's timeout") {
  auto const body = [](staged_comm& comm) {
    auto const check = [](detail::caller who, std::chrono::steady_clock::duration waited) {
      if (waited > 100ms) throw peer_error(std::string(who.operation), "it is stuck", 0, 0, 1);
    };
    detail::hints<staged_comm>::watch(comm, {check, [](auto const&) {}, /*is_same_level=*/true});
    comm.reserve_pinned(16);
    std::int64_t const counts[] = {4096};
    device_array<std::byte> block(counts[0]);
    rank_stream const s;
    auto const& ctx = s.ctx;
    // The host function stands for an NCCL kernel whose peer is dead. It gives up in the end.
    enum phase : std::uint8_t { stuck, released, given_up };
    std::atomic<phase> state = stuck;
    auto const hold = [](void* given) {
      auto& own = *static_cast<std::atomic<phase>*>(given);
      for (int i = 0; i < 3000 && own == stuck; ++i) std::this_thread::sleep_for(10ms);
      own = given_up;
    };
    REQUIRE(cudaLaunchHostFunc(ctx.stream, hold, &state) == cudaSuccess);
    auto const gather = [&] { comm.all_gather(ctx, block.view(), block.span(), counts).wait(ctx); };
    CHECK(raises<peer_error>(gather, {"it is stuck"}));
    CHECK(state.exchange(released) == stuck);
    CHECK(cudaStreamSynchronize(ctx.stream) == cudaSuccess);
  };
  CHECK_THROWS_AS(staged_backend::ranks(1, body), peer_error);
}

TEST_CASE("a step through the host refuses to be captured") {
  staged_backend::ranks(1, [](auto& comm) {
    device_trainer<staged_comm> r(comm, damping::matrix_layout(1), {.ramp_steps = 0});
    for (int t = 0; t < 3; ++t) r.step();
    r.opt.synchronize();
    CHECK_FALSE(r.opt.settled());
    auto const& ctx = r.opt.context();
    std::int64_t const none[] = {0};
    cudaGraph_t graph = nullptr;
    REQUIRE(cudaStreamBeginCapture(ctx.stream, cudaStreamCaptureModeThreadLocal) == cudaSuccess);
    CHECK(rejects([&] { r.enqueue(); }, {"waits on the host", "cannot be captured"}));
    CHECK(rejects([&] { comm.all_gather(ctx, {}, {}, none).wait(ctx); }, {"cannot be captured"}));
    REQUIRE(cudaStreamEndCapture(ctx.stream, &graph) == cudaSuccess);
    cudaGraphDestroy(graph);
    r.step();
  });
}

struct seat {
  mortal_communicator host;
  staged_comm comm{host};
  device_trainer<staged_comm> r;

  seat(mortal_job& job, int rank, fuse& own, sparse_optimizer_options const& o)
      : host(job.flat(rank, own)), r(comm, damping::matrix_layout(job.size()), o) {}
  void run_until(std::int64_t end) {
    while (r.opt.calls() < end) r.step(std::vector<float>(r.weights.size()));
    r.deliver();
    r.opt.synchronize();
  }
};

//! Rank 0 is lost at each collective of a step. The survivors' moments must be those of the
//! undisturbed run, before or after that step.
void check_losses(sparse_optimizer_options const& o) {
  constexpr int healthy = 2, plenty = 1000;
  auto const n = damping::matrix_layout(1).size();
  regroups::moments before(n), after(n);
  std::atomic<int> collectives = 0;
  mortal_job calm(3);
  run_threads(3, [&](thread_communicator const& id) {
    fuse own;
    seat s(calm, id.rank(), own, o);
    s.run_until(healthy);
    before.add(s.r.opt);
    own.left = plenty;
    s.run_until(healthy + 1);
    after.add(s.r.opt);
    collectives = plenty - own.left;
  });
  CHECK(collectives >= 3);

  sweep points;
  for (int collective = 0; collective < collectives; ++collective) {
    if (points.skips()) continue;
    CAPTURE(collective);
    mortal_job first(3), second(2);
    regroups::moments moved(n);
    regroups::witness weights;
    run_threads(3, [&](thread_communicator const& id) {
      fuse own, never;
      seat last(first, id.rank(), own, o);
      last.run_until(healthy);
      if (id.rank() == 0) own.left = collective;
      CHECK_THROWS_AS(last.run_until(healthy + 3), peer_error);
      if (id.rank() == 0) return;
      last.r.place.stream.synchronize();  // regroup() runs on the next optimizer's stream
      seat next(second, id.rank() - 1, never, o);
      auto const result = regroups::move_to(next.comm, next.r, last.r);
      CHECK(result.lost == std::vector{0});
      CHECK((result.step == healthy || result.step == healthy + 1));
      moved.add(next.r.opt);
      next.run_until(result.step + 2);
      weights.sees(0, next.r.read());
    });
    CHECK(moved.restarted_since(before, &after) > 0);
  }
}

TEST_CASE("after a loss at any staged collective, the survivors regroup") {
  check_losses(recommended);
  if (sweep points; !points.skips() && !points.skips())
    check_losses({.density = 0.2, .ramp_steps = 1, .max_norm = 30});
}

}  // namespace
}  // namespace scape::testing::staged
