// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Misuse of the collectives ends in a typed error on every rank and changes nothing.

#include <doctest/doctest.h>

#include <algorithm>
#include <cstdint>
#include <limits>
#include <utility>
#include <vector>

#include "support/collective_rig.hpp"
#include "support/misuse_rig.hpp"
#include "support/raises.hpp"

namespace scape::testing {

TEST_CASE_TEMPLATE("every wrong length and every overlap is refused", Backend, COMMUNICATORS) {
  check_lengths_and_overlaps<Backend>();
}

TEST_CASE_TEMPLATE("a mask that does not fit its plan is refused on all ranks", Backend,
                   COMMUNICATORS) {
  check_unfit_masks<Backend>();
  layout const frozen(200, 2, {{"a", 0, 5, span_policy::frozen}, {"b", 5, 195}});
  with_rigs<Backend>(2, {frozen, 1}, [](auto& r) {
    misuse_rig<Backend> m{r};
    for (int f = 0; f < m.forms; ++f)
      CHECK(m.refuses(f, r.mask[0], r.mask[0] >> 1, "bit 4 of shard 0"));
  });
}

TEST_CASE_TEMPLATE("ranks whose masks or modes differ are told so, and lose nothing", Backend,
                   COMMUNICATORS) {
  with_rigs<Backend>(2, small_problem(), [](auto& r) {
    misuse_rig<Backend> m{r};
    CHECK(names_peer(1 - r.rank, m.call(r.rank == 0 ? m.gather : m.gather_in_place), {"mode"}));
    if (r.rank == 1) std::swap(r.mask[0], r.mask[1]);
    for (int f = 0; f < m.forms; ++f) {
      CAPTURE(f);
      CHECK(names_peer(1 - r.rank, m.call(f), {"another mask"}));
      CHECK(m.nothing_lost(f));
    }
  });
}

TEST_CASE_TEMPLATE("failure: one rank's wrong mask or length ends the call on its peer too",
                   Backend, COMMUNICATORS) {
  check_failure_of_one_rank<Backend>();
}

TEST_CASE_TEMPLATE("scratch memory serves one collective in flight", Backend, COMMUNICATORS) {
  with_rigs<Backend>(2, small_problem(), [](auto& r) {
    misuse_rig<Backend> m{r};
    auto handle =
        sparse_all_gather_start(m.ctx, r.comm, r.p.l, r.p.plan, r.mask, m.dense, wire::float32);
    for (int f = 0; f < m.forms; ++f) CHECK(rejects(m.call(f), {"in use"}));
    using ring = lagged_mask_allgather<typename Backend::communicator>;
    auto storage = r.upload(std::vector<mask_word>(at(ring::storage_words(r.p.l, 0))));
    ring masks(r.p.l, r.rank, 0, storage);
    CHECK(rejects([&] { masks.start(m.ctx, r.comm, 0); }, {"in use"}));
    CHECK(rejects([&] { scatter_selected(m.ctx, r.p.l, m.plan, m.mask, m.all, m.dense); },
                  {"in use"}));
    if constexpr (!Backend::cuda) {
      auto const score = [](std::int64_t) { return 1.0F; };
      CHECK(rejects(
          [&] { partitioned_topk_mask(m.ctx, r.p.l, r.p.l.plan(0.1), 0, score, masks.local(0)); },
          {"in use"}));
    }
    handle.wait(m.ctx);
    CHECK_NOTHROW(m.call(m.scatter)());
  });
}

TEST_CASE_TEMPLATE("all-reduces that are dropped, or finished out of order, lose nothing", Backend,
                   COMMUNICATORS) {
  with_rigs<Backend>(2, small_problem(), [](auto& r) {
    misuse_rig<Backend> a{r}, b{r};
    auto const start = [&](auto& m) {
      return sparse_all_reduce_start(m.ctx, r.comm, r.p.l, m.plan, m.mask, m.dense, m.residual, 1,
                                     m.all, m.format);
    };
    {
      auto first = start(a), second = start(b);
      auto const finish = [&] {
        (r.rank == 0 ? first : second).wait(a.ctx);
        r.synchronize();
      };
      CHECK(names_peer(1 - r.rank, finish, {"same order"}));
      first = std::move(second);  // drops one by assignment on rank 1, by destruction on rank 0
    }
    r.synchronize();
    CHECK(a.nothing_lost(a.reduce_feedback));
    CHECK(b.nothing_lost(b.reduce_feedback));
  });
}

TEST_CASE_TEMPLATE("lagged_mask_allgather refuses a mask that does not fit its plan", Backend,
                   COMMUNICATORS) {
  using ring = lagged_mask_allgather<typename Backend::communicator>;
  for (int const lag : {max_lag + 1, std::numeric_limits<int>::max()}) {
    layout const l(100, 1);
    CHECK(rejects([&] { ring(l, 0, lag, {}); }, {"the lag", "limit"}));
  }
  for (double const density : {0.1, 0.7}) {  // Elias-Fano, and plain bits
    with_rigs<Backend>(2, {{4096, 2}, density}, [](auto& r) {
      auto storage = r.upload(std::vector<mask_word>(at(ring::storage_words(r.p.l, 0))));
      ring masks(r.p.l, r.rank, 0, storage);
      auto const ctx = r.with_scratch(ring::scratch_bytes(r.p.l));
      auto const own = masks.local(0);
      auto const restore = [&] {
        std::copy_n(r.p.mask.begin() + r.rank * std::ssize(own), own.size(), own.begin());
      };
      auto const gather = [&] {
        masks.start(ctx, r.comm, 0, r.p.plan);
        masks.wait(ctx, 0);
        r.synchronize();
      };
      CHECK(rejects(gather, {"has 0 bits"}));
      std::ranges::fill(own, ~mask_word{0});
      CHECK(rejects(gather, {"has 2048 bits"}));
      restore();
      if (!Backend::cuda || r.rank == 1) set_one_more_bit(own.back());  // a device tells its peers
      CHECK((Backend::cuda && r.rank == 0 ? names_peer(1, gather, {"refused"})
                                          : rejects(gather, {"bits in shard"})));
      restore();
      CHECK(rejects([&] { masks.start(ctx, r.comm, 0, {}); }, {"number of counts"}));
      gather();
      CHECK(same_bits(masks.global(0), r.p.mask));
    });
  }
}

}  // namespace scape::testing
