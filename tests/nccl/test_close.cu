// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>

#include <scape/comm/nccl.hpp>

#include "nccl/rank_threads.hpp"
#include "support/raises.hpp"

namespace scape::testing {
namespace {

__global__ void write_one(int* out) { *out = 1; }

TEST_CASE("a second close does nothing, and operations after it are refused") {
  nccl_communicator comm(nccl_unique_id(), 0, 1);
  comm.close();
  CHECK_NOTHROW(comm.close());
  CHECK(rejects([&] { comm.check(); }, {"closed"}));
}

TEST_CASE("every close of a failed communicator reports the failure") {
  nccl_communicator comm(nccl_unique_id(), 0, 1);
  comm.abort("tired");
  for (int i = 0; i < 2; ++i) CHECK(raises<nccl_error>([&] { comm.close(); }, {"tired"}));
}

// It comes last, because the device stays unusable.
TEST_CASE("a device fault raises the failure flag and ends the communicator") {
  rank_stream const s;
  nccl_communicator synchronized(nccl_unique_id(), 0, 1), started(nccl_unique_id(), 0, 1);
  device_array<float> const x(4);
  int const* const flags[] = {synchronized.failure_flag(), started.failure_flag()};  // host memory
  write_one<<<1, 1, 0, s.ctx.stream>>>(nullptr);
  CHECK(raises<cuda_error>([&] { synchronized.synchronize(s.ctx); }, {"IllegalAddress"}));
  CHECK(*flags[0] == 1);
  CHECK(*flags[1] == 0);
  CHECK(raises<cuda_error>([&] { started.broadcast(s.ctx, x.span(), 0).wait(s.ctx); },
                           {"IllegalAddress"}));
  CHECK(*flags[1] == 1);
  for (auto* const comm : {&synchronized, &started}) {
    CHECK(comm->native_handle() == nullptr);
    CHECK(raises<cuda_error>([&] { comm->check(); }, {"IllegalAddress"}));
  }
}

}  // namespace
}  // namespace scape::testing
