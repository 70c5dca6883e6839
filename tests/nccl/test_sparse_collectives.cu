// SPDX-License-Identifier: Apache-2.0
//! @file
//! The standalone primitives over NCCL, and what only CUDA has.

#include <doctest/doctest.h>

#include "cases/collective_errors.hpp"
#include "cases/moment_rebuild.hpp"
#include "cases/sparse_collectives.hpp"

namespace scape::testing {

TEST_CASE("a replayed graph reads new inputs, and checks the mask at every launch") {
  with_rigs<nccl_backend>(2, small_problem(), [](collective_rig<nccl_backend>& r) {
    auto const ctx = r.with_scratch(1 << 16);
    auto input = r.filled(r.p.l.size()), residual = input, sums = r.filled(r.p.plan.total());
    auto const enqueue = [&] {
      sparse_all_reduce(ctx, r.comm, r.p.l, r.p.plan, r.mask, input, residual, 1, sums,
                        wire::float8);
    };
    r.run(false, enqueue);  // NCCL connects to its peers outside of the capture
    captured_graph const graph(ctx.stream, enqueue);
    reference_reduction reference(r.p, wire::float8, 2);
    for (int step = 0; step < 3; ++step) {
      std::ranges::copy(r.p.input(r.rank, step), input.begin());
      r.mask[0] = step == 1 ? 0 : r.p.mask[0];
      graph.launch();
      CHECK(rejects([&] { r.comm.synchronize(ctx); }, {"sparse_all_reduce", "bits in shard 0"}) ==
            (step == 1));
      if (step != 1) CHECK(same_bits(sums, reference.all_reduce(step, 1)));
      CHECK(same_bits(residual, reference.residuals[at(r.rank)]));
    }
  });
}

TEST_CASE("after a wrong mask a device writes nothing until the error is reported") {
  with_rigs<nccl_backend>(1, {{1000, 1}, 0.1}, [](collective_rig<nccl_backend>& r) {
    misuse_rig<nccl_backend> m{r};
    ++m.plan.counts[0];
    m.enqueue(m, m.gather_in_place);
    --m.plan.counts[0];
    for (int f = 0; f < m.forms; ++f) m.enqueue(m, f);
    detail::runtime<cuda_context>::drain("load", m.ctx, r.comm);  // must not swallow the error
    CHECK(rejects([&] { r.place.stream.synchronize(); }, {"sparse_all_gather"}));
    CHECK(m.untouched());
    m.call(m.scatter_feedback)();
    CHECK_FALSE(m.untouched());
  });
}

TEST_CASE("pageable host memory is refused, unless the device can access it") {
  with_rigs<nccl_backend>(1, {{1000, 1}, 0.1}, [](collective_rig<nccl_backend>& r) {
    int pageable = 0;
    cudaDeviceGetAttribute(&pageable, cudaDevAttrPageableMemoryAccess, 0);
    misuse_rig<nccl_backend> m{r};
    CHECK(m.refuses(m.reduce, m.mask, r.p.mask, "the mask is host memory") == (pageable == 0));
  });
}

}  // namespace scape::testing
