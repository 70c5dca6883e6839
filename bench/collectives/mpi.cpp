// SPDX-License-Identifier: Apache-2.0

//! @file
//! The collectives over all MPI processes, against MPI's dense ones. Only rank 0 runs Google
//! Benchmark. It broadcasts each case, so the ranks stay in step whatever the flags are.

#include <mpi.h>

#include <cstddef>
#include <span>
#include <stdexcept>
#include <utility>

#include <scape/comm/mpi.hpp>

#include "collectives/measure.hpp"
#include "collectives/sweep.hpp"

namespace {

using namespace scape::bench;

int count_of(std::size_t size) {
  if (!std::in_range<int>(size))
    throw std::length_error("MPI's dense calls take counts below 2^31");
  return static_cast<int>(size);
}

//! Errors on MPI_COMM_WORLD end the program, so the native calls' results need no check.
struct mpi_backend : host_memory {
  static void reduce_scatter(std::span<float const> send, std::span<float> recv) {
    MPI_Reduce_scatter_block(send.data(), recv.data(), count_of(recv.size()), MPI_FLOAT, MPI_SUM,
                             MPI_COMM_WORLD);
  }
  static void all_reduce(std::span<float const> send, std::span<float> recv) {
    MPI_Allreduce(send.data(), recv.data(), count_of(recv.size()), MPI_FLOAT, MPI_SUM,
                  MPI_COMM_WORLD);
  }
  static void all_gather(std::span<std::byte const> send, std::span<std::byte> recv) {
    int const count = count_of(send.size());
    MPI_Allgather(send.data(), count, MPI_BYTE, recv.data(), count, MPI_BYTE, MPI_COMM_WORLD);
  }

  scape::mpi_communicator comm;
};

//! Returns rank 0's case. A case without ranks ends the run.
bench_case broadcast(bench_case c = {}) {
  MPI_Bcast(&c, sizeof c, MPI_BYTE, 0, MPI_COMM_WORLD);
  return c;
}

int run() {
  mpi_backend backend;
  auto const measure = [&](bench_case const& c) {
    return rank_run(backend, backend.comm, c).measure();
  };
  if (backend.comm.rank() != 0) {
    for (auto c = broadcast(); c.ranks > 0; c = broadcast()) measure(c);
    return 0;
  }
  int const ranks = backend.comm.size();
  if (rank_counts(ranks).back() != ranks) {
    throw std::invalid_argument("SCAPE_BENCH_RANKS differs from the number of MPI processes");
  }
  int const code = run_sweep("MPI", {ranks}, [&](auto const& c) { return measure(broadcast(c)); });
  broadcast();
  return code;
}

}  // namespace

int main(int argc, char** argv) {
  scape::mpi_environment const environment(argc, argv);
  int const code = bench_main(argc, argv, run);
  if (code != 0) MPI_Abort(MPI_COMM_WORLD, code);  // the others may be waiting for a case
  return code;
}
