// SPDX-License-Identifier: Apache-2.0
// MPI calls written against release 0.2b. It is frozen, and only compiled.
#include <chrono>
#include <vector>

#include <scape/comm/mpi.hpp>
#include <scape/gather.hpp>

std::vector<float> all_losses(int argc, char** argv, float loss) {
  scape::mpi_environment const mpi(argc, argv, MPI_THREAD_MULTIPLE);
  scape::mpi_options const options{std::chrono::minutes(10), /*progress_thread=*/true};
  scape::mpi_communicator comm(MPI_COMM_WORLD, options);
  try {
    return scape::gather(scape::host_context{}, comm, loss);
  } catch (scape::library_error<int> const& e) {
    scape::mpi_error const& same = e;
    comm.abort(same.what());
    throw;
  }
}
