// SPDX-License-Identifier: Apache-2.0
#include <scape/hierarchy/mpi.hpp>

#include "cases/hierarchical.hpp"
#include "cases/node_buckets.hpp"
#include "support/killed_save.hpp"

namespace scape::testing {
namespace {

// killed_hierarchy.sh runs these two.
TEST_CASE("killed job" * doctest::skip()) {
  on_nodes<mpi_backend>(2, world_size() / 2, [](auto& ranks) {
    train_until_killed<mpi_backend>(ranks, shared_folder());
  });
}

TEST_CASE("restarted job" * doctest::skip()) {
  check_resume<mpi_backend>(world_size() / 2, shared_folder());
}

}  // namespace
}  // namespace scape::testing
