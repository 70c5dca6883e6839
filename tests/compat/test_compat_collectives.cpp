// SPDX-License-Identifier: Apache-2.0
//! @file
//! The typed and the fused forms of the primitives over threads, and what only the host has.

#include <doctest/doctest.h>

#include <cstdint>
#include <span>

#include <scape/scape.hpp>

#include "compat/cases/moment_rebuild.hpp"
#include "compat/cases/sparse_collectives.hpp"
#include "support/allocation_counter.hpp"

namespace scape::testing {
namespace {

TEST_CASE("typed forms: a thread pool gives the same bits") {
  with_rigs<pooled_backend<3>>(2, {{210'001, 2}, 0.05},
                               [](auto& r) { check_typed_integers(r, false); });
}

TEST_CASE("after its first call a typed collective allocates nothing") {
  with_rigs<self_backend>(1, {random_layout(1, 1, 3000), 0.1}, [](auto& r) {
    auto const ctx = r.with_scratch(1 << 16);
    floats gradient(at(r.p.l.size())), residual = gradient, sums(at(r.own_count()));
    std::int64_t before = 0;
    for (int call = 0; call < 2; ++call) {
      before = allocation_count;
      sparse_all_reduce(ctx, r.comm, r.p.l, r.p.plan, r.mask, std::span<float const>(gradient),
                        residual, 1, std::span(sums));
    }
    std::int64_t const after = allocation_count;
    CHECK(after == before);
  });
}

}  // namespace
}  // namespace scape::testing
