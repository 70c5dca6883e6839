// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Cases of lagged_mask_allgather that hold on every backend.

#include <doctest/doctest.h>

#include <algorithm>
#include <chrono>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <span>
#include <stdexcept>
#include <string>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/config.hpp>
#include <scape/detail/arithmetic/mask_ranges.hpp>
#include <scape/detail/base/backend.hpp>
#include <scape/error.hpp>
#include <scape/lagged_mask_allgather.hpp>
#include <scape/layout.hpp>

#include "support/backends.hpp"
#include "support/counting_communicator.hpp"
#include "support/masked_problem.hpp"
#include "support/raises.hpp"
#include "support/rank_data.hpp"
#include "support/sweep.hpp"

namespace scape::testing {

//! The masks of one rank with their memory.
template <class Backend, class Comm = typename Backend::communicator>
struct mask_rig {
  using masks_type = lagged_mask_allgather<Comm>;
  using context = typename Backend::context;

  layout l;
  Comm& comm;
  typename Backend::template vector<mask_word> storage;
  masks_type masks;

  mask_rig(Comm& c, layout const& parameters, int lag)
      : l(parameters),
        comm(c),
        storage(at(masks_type::storage_words(l, lag))),
        masks(l, comm.rank(), lag, storage) {}

  void start(context const& ctx, std::int64_t step, masked_problem const& problem) {
    std::ranges::copy(problem.block(comm.rank()), masks.local(step).begin());
    masks.start(ctx, comm, step, problem.plan);
  }
  //! Whether the mask of a step arrives as it was sent.
  [[nodiscard]] bool brings(context const& ctx, std::int64_t step, masked_problem const& problem) {
    auto const mask = masks.wait(ctx, step);
    detail::runtime<context>::synchronize("mask_rig", ctx, comm);
    return std::ranges::equal(mask, problem.mask);
  }
};

template <class Backend, class F>
void with_mask_scratch(layout const& l, F const& f) {
  Backend::run(lagged_mask_allgather<typename Backend::communicator>::scratch_bytes(l), f);
}

TEST_CASE_TEMPLATE("masks of any density arrive, lag steps after they were made", Backend,
                   COMMUNICATORS) {
  constexpr double densities[] = {0.1, 0, 0.01, 1, 0.5, 0.03, 0.9};
  sweep points;
  for (int const ranks : {1, 2, 3, 5, 8}) {
    if (!Backend::has_ranks(ranks)) continue;
    for (auto const& l : some_layouts(ranks)) {
      if (Backend::cuda && l.size() != 0 && l.size() != 65 && l.size() < 700) continue;
      if (points.skips()) continue;
      std::vector<masked_problem> problems;
      for (int t = 0; t < 12; ++t) problems.emplace_back(l, densities[t % 7], t);
      Backend::ranks(ranks, [&](auto& comm) {
        for (int const lag : {0, 1, 2, 4}) {
          if (Backend::cuda && (lag + ranks) % 2 != 0) continue;
          CAPTURE(lag);
          mask_rig<Backend> r(comm, l, lag);
          bool right = true;
          with_mask_scratch<Backend>(l, [&](auto const& ctx) {
            for (int t = 0; t < lag; ++t) r.start(ctx, t, problems[at(t)]);
            for (int t = 0; t + lag < 12; ++t) {
              if (lag == 0) r.start(ctx, t, problems[at(t)]);
              right = right && r.brings(ctx, t, problems[at(t)]);
              right = right && r.brings(ctx, t, problems[at(t)]);  // again: the same
              if (lag > 0) r.start(ctx, t + lag, problems[at(t + lag)]);
            }
            CHECK(r.masks.in_flight() == (lag > 0));
            r.masks.wait_all(ctx);
            CHECK_FALSE(r.masks.in_flight());
            for (int t = 12 - lag; t < 12; ++t) {
              right = right && r.brings(ctx, t, problems[at(t)]);
            }
          });
          CHECK(right);
        }
      });
    }
  }
}

TEST_CASE_TEMPLATE("slots depend on the step alone", Backend, COMMUNICATORS) {
  using masks_type = lagged_mask_allgather<typename Backend::communicator>;
  layout const l(200, 2);
  CHECK(masks_type::slots(0) == 1);
  CHECK(masks_type::slots(1) == 1);
  CHECK(masks_type::slots(4) == 4);
  typename Backend::template vector<mask_word> storage(at(masks_type::storage_words(l, 3)));
  masks_type const masks(l, 1, 3, storage);
  CHECK(masks.masks().data() == storage.data());
  auto const seal_words = Backend::cuda ? 2 * l.shards() : 0;
  for (std::int64_t s = 0; s < 9; ++s) {
    CHECK(masks.global(s).data() == storage.data() + (s % 3) * l.mask_words());
    CHECK(std::ssize(masks.global(s)) == l.mask_words());
    CHECK(masks.local(s).data() ==
          storage.data() + 3 * (l.mask_words() + seal_words) + (s % 3) * l.words_per_shard());
    CHECK(std::ssize(masks.local(s)) == l.words_per_shard());
  }
}

TEST_CASE_TEMPLATE("a mask is one all-gather of the bits that k of n take", Backend,
                   COMMUNICATORS) {
  if (!Backend::has_ranks(3)) return;
  constexpr double shard = 10000;
  layout const l(30000, 3, layout_options{.alignment = 1});
  for (double const density : {0.0, 0.0001, 0.001, 0.01, 0.1, 0.3, 0.6, 1.0}) {
    CAPTURE(density);
    masked_problem const problem(l, density);
    Backend::ranks(3, [&](auto& inner) {
      using counting = counting_communicator<typename Backend::communicator>;
      counting comm(inner);
      mask_rig<Backend, counting> r(comm, l, 1);
      with_mask_scratch<Backend>(l, [&](auto const& ctx) {
        r.start(ctx, 0, problem);
        CHECK(r.brings(ctx, 0, problem));
      });
      CHECK(comm.gathers == traffic{1, r.masks.received_bytes()});
      auto const bits = 8.0 * static_cast<double>(r.masks.received_bytes()) / 2;
      auto const rows = 3 * 64;  // whole words, and an even number of them
      CHECK(bits <= std::min(shard, density * shard * (2 - std::log2(density))) + rows);
      CHECK((bits > 0) == (density > 0 && density < 1));
    });
  }
}

TEST_CASE_TEMPLATE("wrong uses are refused", Backend, COMMUNICATORS) {
  using masks_type = lagged_mask_allgather<typename Backend::communicator>;
  layout const l(200, 2), one(100, 1);
  typename Backend::template vector<mask_word> storage(at(masks_type::storage_words(l, 1)));
  CHECK(rejects([&] { masks_type(l, 0, -1, storage); }, {"lagged_mask_allgather", "negative"}));
  CHECK(rejects([&] { masks_type(l, 0, 2, storage); },
                {"storage", Backend::cuda ? "18" : "10", Backend::cuda ? "36" : "20"}));
  for (int const rank : {-1, 2}) {
    CHECK(rejects([&] { masks_type(l, rank, 1, storage); }, {"rank", std::to_string(rank), "2"}));
  }
  Backend::ranks(1, [&](auto& comm) {
    masked_problem const two_shards(l, 0.1), problem(one, 0.1);
    with_mask_scratch<Backend>(l, [&](auto const& ctx) {
      mask_rig<Backend> r(comm, l, 1), alone(comm, one, 1);
      CHECK(rejects([&] { r.start(ctx, 0, two_shards); }, {"size is 1", "expected 2"}));
      alone.start(ctx, 3, problem);
      CHECK(rejects([&] { alone.start(ctx, 5, problem); }, {"in flight"}));
      CHECK(alone.brings(ctx, 3, problem));
      CHECK_NOTHROW(alone.start(ctx, 5, problem));
      alone.masks.wait_all(ctx);
    });
  });
}

TEST_CASE_TEMPLATE("failure: a lost peer shows when its mask is waited for", Backend,
                   COMMUNICATORS) {
  if (!Backend::has_ranks(3)) return;
  masked_problem const problem({200, 3}, 0.1);
  auto const body = [&](auto& comm) {
    if (comm.rank() == 1) throw std::runtime_error("lost");
    mask_rig<Backend> r(comm, problem.l, 1);
    with_mask_scratch<Backend>(problem.l, [&](auto const& ctx) {
      CHECK(names_peer(Backend::cuda ? -1 : 1,
                       [&] {
                         r.start(ctx, 0, problem);
                         static_cast<void>(r.brings(ctx, 0, problem));
                       },
                       {}));
    });
  };
  CHECK_THROWS_AS(
      Backend::ranks(3, body,
                     Backend::cuda ? std::chrono::milliseconds(300) : std::chrono::seconds(20)),
      std::runtime_error);
}

}  // namespace scape::testing
