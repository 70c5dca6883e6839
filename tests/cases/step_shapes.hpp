// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Steps with blocks, balanced shards and a chunked all-to-all, on every backend.

#include <doctest/doctest.h>

#include <cstddef>
#include <vector>

#include "cases/sparse_optimizer.hpp"

namespace scape::testing {

TEST_CASE_TEMPLATE("chunks change no bit", Backend, COMMUNICATORS) {
  for (int const ranks : {2, 3, 7}) {
    if (!Backend::has_ranks(ranks)) continue;
    layout const l(300, ranks, model(), {.alignment = 1, .balance = 0.1});
    sparse_optimizer_options o{.density = 0.1, .ramp_steps = 2, .max_norm = 1};
    auto const want = trained<thread_backend, adams>(l, o, 5);
    for (int const chunks : {2, 3}) {
      o.chunks = chunks;
      auto const got = trained<Backend, adams>(l, o, 5);
      for (std::size_t r = 0; r < want.size(); ++r) {
        if (!got[r].weights.empty()) CHECK(got[r] == want[r]);  // else it is another process
      }
    }
  }
}

TEST_CASE_TEMPLATE("block top-k has the same bits everywhere, and keeps the staleness bound",
                   Backend, COMMUNICATORS) {
  sparse_optimizer_options o{.density = 0.1, .ramp_steps = 3, .max_norm = 1};
  check_bits<Backend, adamw>({4099, 3, layout_options{.block_length = 8}}, o);
  o.lag = 2;
  check_bits<Backend, adams>({1031, 3, layout_options{.block_length = 16}}, o);
  check_bits<Backend, adams>({300, 3, model(), {.alignment = 1, .block_length = 8}}, o);
  check_waits<Backend, adamw>(
      {403, Backend::has_ranks(2) ? 2 : 1, layout_options{.block_length = 8}},
      {.density = 0.2, .ramp_steps = 0}, 1e30F, 18);
}

}  // namespace scape::testing
