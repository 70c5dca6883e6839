// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>
#include <mpi.h>

#include <cstdint>
#include <span>
#include <vector>

#include <scape/comm/mpi.hpp>

#include "cases/typed_host_operations.hpp"
#include "support/allocation_counter.hpp"

namespace scape::testing {
namespace {

TEST_CASE("count_limit and a progress thread change no result") {
  mpi_communicator comm(MPI_COMM_WORLD, {.progress_thread = true, .count_limit = 1000});
  check_typed_collectives<mpi_backend>(comm);
  check_mixed_operations(comm);
  CHECK(rejects([] { mpi_communicator const none(MPI_COMM_WORLD, {.count_limit = 0}); },
                {"count_limit is 0"}));
}

TEST_CASE("the progress thread finishes a reduction for a rank that is busy elsewhere") {
  host_context const host;
  mpi_communicator comm(MPI_COMM_WORLD, {.progress_thread = true});
  std::vector<int> sum(100000, 1);
  auto handle = comm.all_reduce(host, sum, std::span(sum));
  if (comm.rank() != 0) handle.wait(host);
  MPI_Barrier(MPI_COMM_WORLD);
  handle.wait(host);
  CHECK(sum == std::vector<int>(100000, comm.size()));
}

TEST_CASE("typed operations allocate only at first") {
  host_context const host;
  mpi_communicator comm;
  std::vector<float> data(30000);
  auto const step = [&] {
    comm.all_reduce(host, data, std::span(data)).wait(host);
    comm.broadcast(host, std::span(data), 0).wait(host);
  };
  step();
  std::int64_t const before = allocation_count;
  step();
  std::int64_t const after = allocation_count;
  CHECK(after == before);
}

}  // namespace
}  // namespace scape::testing
