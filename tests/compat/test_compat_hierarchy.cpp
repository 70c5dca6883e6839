// SPDX-License-Identifier: Apache-2.0
//! @file
//! hierarchical_communicator over threads.

#include <doctest/doctest.h>

#include <cstdint>
#include <span>
#include <vector>

#include "compat/cases/hierarchical_communicator.hpp"
#include "support/raises.hpp"

namespace scape::testing {
namespace {

TEST_CASE("hierarchical_communicator: barrier, refusals and a lost rank") {
  on_joined_levels<thread_backend>(2, 2, [](auto& comm) {
    std::vector<float> data(4000);
    std::vector<std::int64_t> const counts(4, 1000);
    CHECK(rejects([&] { (void)comm.broadcast({}, std::span(data), 4); }, {"root is 4"}));
    auto const own = std::span(data).subspan(at(comm.rank()) * 1000, 1000);
    CHECK(rejects([&] { (void)comm.reduce_scatter({}, data, own, counts); }, {"workspace"}));
    comm.barrier({}).wait({});
  });
  on_joined_levels<thread_backend>(2, 2, [](auto& comm) {
    if (comm.rank() == 3) return comm.abort("out of data");
    CHECK(raises<peer_error>([&] { comm.barrier({}).wait({}); }, {" of 4]", "out of data"}));
  });
}

TEST_CASE("hierarchical_optimizer refuses clip_norm") {
  using rig = hierarchical_rig<thread_backend>;
  on_nodes<thread_backend>(2, 2, [](auto& ranks) {
    CHECK(rejects([&] { rig const x(ranks, layout(99, 4), {.clip_norm = 1}); }, {"max_norm"}));
  });
}

}  // namespace
}  // namespace scape::testing
