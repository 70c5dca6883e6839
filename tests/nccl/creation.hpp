// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What happens while a communicator is created: its connections and NCCL's settings.

#include <doctest/doctest.h>

#include <algorithm>
#include <array>
#include <chrono>
#include <cstddef>
#include <latch>
#include <string>
#include <vector>

#include <scape/comm/nccl.hpp>
#include <scape/hierarchy/nccl.hpp>

#include "nccl/nccl_probe.hpp"
#include "nccl/rank_threads.hpp"
#include "support/raises.hpp"

namespace scape::testing {

//! Checks that each of `communicators` ranks has sent to and received from `peers` others, and has
//! been in one all-gather.
inline void check_connected(nccl_probe const& probe, int communicators, int peers) {
  CHECK(std::ssize(probe.sent_to) == communicators * peers);
  CHECK(probe.received_from == probe.sent_to);
  CHECK(probe.all_gathers == communicators);
}

inline nccl_options with_limits() {
  ncclConfig_t config = NCCL_CONFIG_INITIALIZER;
  config.maxCTAs = 4;
  config.netName = "Socket";
  return {.config = config};
}

inline bool has_limits(nccl_probe::creation const& call) {
  return call && call->maxCTAs == 4 && call->netName == std::string("Socket") &&
         call->blocking == 0;
}

TEST_CASE("collective constructors connect all pairs of ranks") {
  if (!has_devices(3)) return;
  for (bool const one_thread : {false, true}) {
    nccl_probe const probe;
    if (one_thread) {
      CHECK(nccl_communicator::all(std::array{2, 0, 1}).size() == 3);
    } else {
      on_ranks(3, {}, [](auto&, auto const&) {});
    }
    check_connected(probe, 3, 2);
  }
}

TEST_CASE("an adopted communicator connects only on request") {
  if (!has_devices(2)) return;
  nccl_probe const probe;
  auto const owners = nccl_communicator::all(std::array{0, 1}, {.preconnect = false});
  auto* const first = owners[0].native_handle();
  CHECK(nccl_communicator_ref(first).size() == 2);  // without its peer
  {
    nccl_group const group;
    CHECK(rejects([&] { nccl_communicator_ref(first, {.preconnect = true}); },
                  {"[rank 0 of 2]", "nccl_group is open"}));
  }
  check_connected(probe, 0, 0);
  on_devices(2, [&](int r) {
    rank_stream const s;  // its capture must survive
    cudaGraph_t graph = nullptr;
    CHECK(cudaStreamBeginCapture(s.ctx.stream, cudaStreamCaptureModeThreadLocal) == cudaSuccess);
    nccl_communicator_ref(owners[at(r)].native_handle(), {.preconnect = true}).check();
    CHECK(cudaStreamEndCapture(s.ctx.stream, &graph) == cudaSuccess);
    cudaGraphDestroy(graph);
  });
  check_connected(probe, 2, 1);
}

TEST_CASE("both levels of a hierarchy are connected and get the config") {
  if (!has_devices(4)) return;
  auto const job = nccl_communicator::all(std::array{0, 1, 2, 3}, {.preconnect = false});
  nccl_probe const probe;
  on_devices(4, [&](int r) {
    CHECK(make_hierarchy(job[at(r)].native_handle(), 2, with_limits()).nodes() == 2);
  });
  CHECK(probe.sent_to.size() == 8);
  CHECK(std::ranges::count_if(probe.created, has_limits) == 8);
}

TEST_CASE("the level between the nodes takes settings of its own") {
  if (!has_devices(2)) return;
  auto const job = nccl_communicator::all(std::array{0, 1}, {.preconnect = false});
  ncclConfig_t const defaults = NCCL_CONFIG_INITIALIZER;
  nccl_probe const probe;
  on_devices(2, [&](int r) {
    CHECK(make_hierarchy(job[at(r)].native_handle(), 1, {.config = defaults}, with_limits())
              .nodes() == 2);
  });
  REQUIRE(probe.created.size() == 4);  // the node's split comes first, and is collective
  for (std::size_t i = 0; i < 4; ++i) CHECK(has_limits(probe.created[i]) == (i >= 2));
}

TEST_CASE("a split inherits the settings of a non-blocking parent, and never blocks") {
  nccl_probe probe;
  probe.groups_in_progress = nccl_is_stand_in();
  nccl_communicator const parent(nccl_unique_id(), 0, 1, with_limits());
  CHECK(has_limits(probe.created.back()));
  nccl_communicator::split(parent.native_handle(), 0, 0).close();
  CHECK(!probe.created.back());  // NCCL copies the parent's

  probe.groups_in_progress = false;
  ncclComm_t blocking = nullptr;
  REQUIRE(ncclCommInitRank(&blocking, 1, nccl_unique_id(), 0) == ncclSuccess);
  nccl_communicator::split(blocking, 0, 0).close();
  auto const own = probe.created.back();
  CHECK((own && own->blocking == 0));
  CHECK(ncclCommDestroy(blocking) == ncclSuccess);
}

TEST_CASE("a config that cannot be honoured is refused") {
  nccl_communicator const parent(nccl_unique_id(), 0, 1);
  auto* const native = parent.native_handle();
  nccl_probe probe;
  auto options = with_limits();
  auto& config = options.config.emplace();
  auto const create = [&] { nccl_communicator(nccl_unique_id(), 0, 1, options); };
  auto const split = [&] { nccl_communicator::split(native, 0, 0, options); };
  CHECK(rejects(create, {"NCCL_CONFIG_INITIALIZER"}));
  config = NCCL_CONFIG_INITIALIZER;
  CHECK(rejects([&] { nccl_communicator_ref(native, options); }, {"existing communicator"}));
  config.blocking = 1;
  CHECK(rejects(create, {"blocking is 1, expected 0"}));
  CHECK(rejects(split, {"split", "blocking is 1, expected 0"}));
  config.blocking = NCCL_CONFIG_UNDEF_INT;
  config.trafficClass = 3;
  probe.version = NCCL_VERSION(2, 25, 1);
  CHECK(raises<nccl_error>(split, {"trafficClass needs NCCL 2.26 or later, found 2.25"}));
  CHECK(probe.created.empty());
}

TEST_CASE("failure: a rank does not connect") {
  if (!has_devices(2)) return;
  auto owners = nccl_communicator::all(std::array{0, 1}, {.preconnect = false});
  nccl_options const options{.deadline = std::chrono::milliseconds(100), .preconnect = true};
  CHECK(raises<peer_error>([&] { nccl_communicator_ref(owners[0].native_handle(), options); },
                           {"nccl_communicator_ref [rank 0 of 2]", "within 100 ms"}));
  for (auto& owner : owners) owner.abort("a rank did not connect");
}

TEST_CASE("a rank destroys a communicator while its peer waits in the next collective") {
  if (!has_devices(2)) return;
  if (emulated() && !nccl_is_stand_in())
    return skip_reasons::get().add("the emulator's cudaFreeHost waits for all devices");
  std::latch started(1);
  on_ranks(2, {}, [&](nccl_communicator& comm, cuda_context const& ctx) {
    device_array<float> const x(4);
    {
      nccl_communicator const other(nccl_unique_id(), 0, 1);
      CHECK(other.failure_flag() != comm.failure_flag());
      if (comm.rank() == 0) started.wait();
    }
    auto handle = comm.all_reduce(ctx, x.view(), x.span());
    if (comm.rank() == 1) started.count_down();
    handle.wait(ctx);
    CHECK_NOTHROW(comm.synchronize(ctx));
  });
}

TEST_CASE("failure: raising the flag needs no work on the device") {
  nccl_communicator comm(nccl_unique_id(), 0, 1);
  cudaPointerAttributes flag = {};
  REQUIRE(cudaPointerGetAttributes(&flag, comm.failure_flag()) == cudaSuccess);
  REQUIRE(flag.type == cudaMemoryTypeHost);
  CHECK(flag.devicePointer == comm.failure_flag());
  comm.abort("enough");
  CHECK(*static_cast<int const*>(flag.hostPointer) == 1);
}

}  // namespace scape::testing
