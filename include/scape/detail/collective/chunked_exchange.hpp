// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! An all-to-all-v in rounds, so that one round's messages travel while the next one's are packed.
//!
//! The ranks form as many groups of neighbours as there are rounds. In round c, group g sends to
//! group g + c + 1, cyclically. So every link carries about the same load, a round's messages are
//! contiguous, and the last round, which nothing hides, stays among neighbours.

#include <algorithm>
#include <cstdint>

#include <scape/layout.hpp>

namespace scape::detail {

//! The number of rounds for sparse_optimizer_options::chunks. Packing a short vector takes less
//! time than starting a collective. On a stream, each round takes a trip of its own.
[[nodiscard]] inline int exchange_rounds(layout const& l, int chunks, bool on_host) noexcept {
  constexpr std::int64_t long_vector = 1 << 22;
  auto const automatic = on_host && l.size() >= long_vector ? 2 : 1;
  return std::min(chunks == 0 ? automatic : chunks, l.shards());
}

//! The ranks [first, last).
struct rank_range {
  int first;
  int last;
};

struct exchange_round {
  rank_range to;
  rank_range from;
  bool local;  //!< every rank is its own only peer
};

//! Needs 0 <= round < rounds <= ranks.
[[nodiscard]] inline exchange_round round_of(int rank, int ranks, int round, int rounds) noexcept {
  auto const group = [=](std::int64_t g) {
    auto const begin = [=](std::int64_t i) {
      return static_cast<int>((i * ranks + rounds - 1) / rounds);
    };
    return rank_range{begin(g % rounds), begin(g % rounds + 1)};
  };
  auto const own = std::int64_t{rank} * rounds / ranks;
  return {group(own + round + 1), group(own + rounds - round - 1), round + 1 == ranks};
}

}  // namespace scape::detail
