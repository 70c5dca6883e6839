// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>

#include <chrono>
#include <string>

#include <scape/hierarchy/mpi.hpp>

#include "cases/buckets.hpp"
#include "cases/recorded_weights.hpp"
#include "cases/sparse_optimizer.hpp"
#include "cases/step_shapes.hpp"

namespace scape::testing {
namespace {

TEST_CASE("where one rank alone goes back, all get errors and none waits beyond the deadline") {
  using namespace std::chrono_literals;
  int const ranks = world_size();
  if (ranks < 2) return;
  layout const l(128 * ranks, ranks);
  auto const end = ending_of({.deadline = 2s}, [&](auto& comm) {
    // Stays, as the memory of an operation that fails has to.
    auto& r = *new optimizer_rig<mpi_backend, adams>(comm, l, exact_options(0.1));
    std::string early;
    for (int t = 0; t < 5; ++t) {
      if (t == 3) early = r.saved();
      if (t == 4 && comm.rank() == 1) r.load(early);
      r.step(normal_gradient(4, comm.rank(), t, l.size()));
    }
  });
  CHECK(end.kind == "peer_error");
  CHECK_MESSAGE(end.what.find("rank 1 ") != std::string::npos, end.what);
  CHECK(end.elapsed < 10s);  // the deadline, as long again for the peers' reasons, a busy machine
}

}  // namespace
}  // namespace scape::testing
