// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>

#include <concepts>
#include <cstdint>
#include <functional>
#include <span>
#include <thread>
#include <vector>

#include <scape/comm/nccl.hpp>
#include <scape/packed_bitmask.cuh>
#include <scape/partitioned_topk_mask.cuh>

#include "cases/mask_views.hpp"
#include "cases/typed_collectives.hpp"
#include "support/nccl_backend.cuh"

namespace scape::testing {
namespace {

static_assert(std::copyable<nccl_handle>);
static_assert(reduces<nccl_communicator, __half, maximum>);
static_assert(!reduces<nccl_communicator, std::int16_t>);
static_assert(!reduces<nccl_communicator, float, std::minus<>>);

void check_ring(nccl_communicator& comm) {
  rank_stream const s;
  int const previous = (comm.rank() + comm.size() - 1) % comm.size();
  device_array<int> const out(std::vector<int>(100, comm.rank())), in(100);
  nccl_group group;
  auto const sent = comm.send(s.ctx, out.view(), (comm.rank() + 1) % comm.size());
  auto const received = comm.recv(s.ctx, in.span(), previous);
  group.end();
  sent.wait(s.ctx);
  while (!received.ready(s.ctx)) std::this_thread::yield();
  CHECK(in.read() == std::vector<int>(100, previous));
  CHECK(in.intact());
}

TEST_CASE("typed operations equal a serial reference") {
  for (int const ranks : {1, 2, 3}) {
    nccl_backend::ranks(ranks, [](nccl_communicator& comm) {
      check_typed_arguments<nccl_backend>(comm);
      check_typed_collectives<nccl_backend>(comm);
      check_ring(comm);
    });
  }
}

TEST_CASE("failure: the flag is raised whenever it was first asked for") {
  for (bool const early : {true, false}) {
    nccl_communicator comm(nccl_unique_id(), 0, 1);
    auto const flag = [&] {
      int value = -1;
      copy_memory(&value, comm.failure_flag(), sizeof value);
      return value;
    };
    if (early) CHECK(flag() == 0);
    CHECK(comm.native_handle() != nullptr);
    comm.abort("out of data");
    CHECK(flag() == 1);
    CHECK(comm.native_handle() == nullptr);
    CHECK(raises<nccl_error>([&] { comm.check(); }, {"out of data"}));
  }
}

TEST_CASE("operations on views equal a reference") { check_mask_views<cuda_backend>(); }

TEST_CASE("nan_policy::last ranks NaN after zero") { check_nan_last<cuda_backend>(); }

TEST_CASE("overlapping buffers are refused") { check_mask_overlaps<cuda_backend>(); }

}  // namespace
}  // namespace scape::testing
