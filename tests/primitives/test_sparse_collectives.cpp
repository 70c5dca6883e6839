// SPDX-License-Identifier: Apache-2.0
//! @file
//! The standalone collectives over threads, and what only the host has.

#include <doctest/doctest.h>

#include <cstdint>

#include "cases/sparse_collectives.hpp"
#include "support/allocation_counter.hpp"
#include "support/counting_communicator.hpp"

namespace scape::testing {

TEST_CASE("a thread pool gives the same bits") {
  with_rigs<pooled_backend<3>>(2, {{210'001, 2}, 0.05},
                               [](auto& r) { check_all_reduce(r, wire::float4); });
}

TEST_CASE("after its first call a collective allocates nothing") {
  with_rigs<self_backend>(1, {random_layout(1, 1, 3000), 0.1}, [](auto& r) {
    auto const ctx = r.with_scratch(1 << 16);
    floats gradient(at(r.p.l.size())), residual = gradient, sums(at(r.own_count()));
    std::int64_t before = 0;
    for (int call = 0; call < 2; ++call) {
      before = allocation_count;
      sparse_reduce_scatter(ctx, r.comm, r.p.l, r.p.plan, r.mask, gradient, sums, wire::float4);
      sparse_all_reduce(ctx, r.comm, r.p.l, r.p.plan, r.mask, gradient, residual, 1, sums,
                        wire::float4);
      sparse_all_gather(ctx, r.comm, r.p.l, r.p.plan, r.mask, sums, gradient, wire::float4);
    }
    std::int64_t const after = allocation_count;
    CHECK(after == before);
  });
}

TEST_CASE("a reduce-scatter of bfloat16 is one all-to-all of half a byte per value") {
  with_rigs<thread_backend>(2, {{2048, 2}, 1}, [](auto& r) {
    counting_communicator comm(r.comm);
    std::vector const gradient(2048, bfloat16(0.5F));
    floats sums(1024);
    sparse_reduce_scatter(r.with_scratch(1 << 16), comm, r.p.l, r.p.plan, r.mask, gradient, sums,
                          wire::float4);
    CHECK(sums == floats(1024, 1));
    CHECK(comm.exchanges == traffic{1, 512 + 16 + 16});  // codes, padded scales, trailer
    CHECK(comm.gathers == traffic{});
  });
}

}  // namespace scape::testing
