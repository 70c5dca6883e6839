// SPDX-License-Identifier: Apache-2.0
// MPI calls written against release 0.3. It is frozen, and only compiled.
#include <span>

#include <scape/hierarchy/mpi.hpp>

int sum_within_node(int argc, char** argv, std::span<float> values) {
  scape::mpi_environment const mpi(argc, argv, MPI_THREAD_MULTIPLE);
  scape::mpi_communicator comm(MPI_COMM_WORLD, {.progress_thread = true, .count_limit = 1000});
  comm.broadcast({}, values, 0).wait({});
  auto ranks = scape::make_hierarchy(MPI_COMM_WORLD);
  ranks.within_node().all_reduce({}, values, values).wait({});
  return ranks.nodes();
}
