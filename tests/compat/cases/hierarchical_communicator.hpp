// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! hierarchical_communicator on every backend. The program includes the backend's make_hierarchy.

#include <doctest/doctest.h>

#include <algorithm>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/comm/hierarchical.hpp>

#include "cases/maximum.hpp"
#include "support/backends.hpp"
#include "support/hierarchical_rig.hpp"
#include "support/optimizer_rig.hpp"
#include "support/thread_backend.hpp"

namespace scape::testing {

template <class Backend, class F>
void on_joined_levels(int nodes, int width, F const& f) {
  Backend::ranks(nodes * width, [&](auto& job) {
    auto ranks = split(job, width);
    typename Backend::buffer const workspace(hierarchical_workspace_bytes<float>(64));
    hierarchical_communicator comm(ranks.within_node(), ranks.between_nodes(), workspace.bytes(),
                                   2);
    CHECK(comm.rank() == ranks.local_rank() * nodes + ranks.node());
    f(comm);
  });
}

TEST_CASE_TEMPLATE("hierarchical_communicator: dense collectives in flight", B, COMMUNICATORS) {
  using reachable = typename B::template vector<float>;
  for (int const width : {2, 4}) {
    on_joined_levels<B>(2, width, [](auto& comm) {
      int const rank = comm.rank(), size = comm.size();
      int const n = size * (size - 1) / 2, first = rank * (rank - 1) / 2;
      auto const counts = make_vector(size, [](auto r) { return r; });
      auto const values = [&](int r) { return integer_gradient(1, r, 0, n); };
      std::vector<float> sums(at(n));
      for (int r = 0; r < size; ++r)
        std::ranges::transform(sums, values(r), sums.begin(), std::plus());
      auto const own = values(rank);
      reachable const send(own.begin(), own.end());
      reachable reduced = send, copied = send, gathered(at(n)), block(at(rank));
      B::run(0, [&](auto const& ctx) {
        auto a = comm.all_reduce(ctx, reduced, std::span(reduced));
        auto b = comm.broadcast(ctx, std::span(copied), 3);
        comm.reduce_scatter(ctx, send, std::span(block), counts).wait(ctx);
        comm.all_gather(ctx, block, std::span(gathered), counts).wait(ctx);
        b.wait(ctx);
        a.wait(ctx);
      });
      CHECK(same_bits(reduced, sums));
      CHECK(same_bits(copied, values(3)));
      CHECK(same_bits(block, std::span(sums).subspan(at(first), at(rank))));
      CHECK(same_bits(gathered, sums));
      check_maximum<B, float>(comm);
    });
  }
}

TEST_CASE_TEMPLATE("hierarchical_communicator: the optimizer gives flat results", B,
                   COMMUNICATORS) {
  auto options = rig_options(0.1);
  options.chunks = 2;
  for (int const width : {2, 4}) {
    if (!B::has_ranks(2 * width)) continue;
    auto const l = rig_layout(700, 2 * width);
    auto const trained = [&]<class On, class C>(On, C& comm) {
      optimizer_rig<On, adamw, C> r(comm, l, options);
      for (int call = 0; call < 2; ++call) r.step(rig_gradient(l, comm.rank(), call));
      r.optimizer.synchronize(r.ctx);
      return r.state();
    };
    std::vector<optimizer_state> want(at(l.shards()));
    run_threads(l.shards(), [&](thread_communicator& job) {
      counted_level comm(job);  // its optimizer is compiled anyway
      want[at(job.rank())] = trained(thread_backend(), comm);
    });
    on_joined_levels<B>(2, width,
                        [&](auto& comm) { CHECK((trained(B(), comm) == want[at(comm.rank())])); });
  }
}

}  // namespace scape::testing
