// SPDX-License-Identifier: Apache-2.0
// MPI calls written against release 0.2a. It is frozen, and only compiled.
namespace scape {
class mpi_handle;
}

#include <chrono>
#include <span>

#include <scape/comm/mpi.hpp>

int sum_over_ranks(int argc, char** argv, std::span<float> values) {
  scape::mpi_environment const mpi(argc, argv, MPI_THREAD_MULTIPLE);
  try {
    scape::mpi_communicator comm(MPI_COMM_WORLD, {.deadline = std::chrono::seconds(5),
                                                  .count_limit = 1000,
                                                  .progress = scape::mpi_progress::thread});
    scape::mpi_communicator_ref borrowed(comm.native_handle());
    scape::mpi_operations& operations = borrowed;
    scape::mpi_handle handle = operations.all_reduce({}, values, values);
    if (!handle.ready({})) handle.wait({});
    comm.barrier({}).wait({});
  } catch (scape::mpi_error const& e) {
    return e.code();
  }
  return 0;
}
