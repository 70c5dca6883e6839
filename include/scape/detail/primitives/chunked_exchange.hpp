// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! An all-to-all-v in rounds, so that one round's messages travel while the next one's are packed.
//!
//! The ranks are divided into groups of consecutive ranks, one group per round. In round c, group g
//! sends to group g + c + 1, cyclically. As a result, every link carries about the same load, and a
//! round's messages are contiguous. The last round, which no packing overlaps, stays within each
//! group.

#include <algorithm>
#include <cstdint>

#include <scape/layout.hpp>

namespace scape::detail {

//! Returns the number of all-to-all rounds for sparse_optimizer_options::chunks, where 0 means
//! automatic. Only long vectors on the host get two rounds automatically: packing a short vector is
//! faster than starting another collective, and on CUDA each round adds a one-way latency.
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
  bool local;  //!< every rank sends only to itself in this round, so no communication is needed
};

//! Returns the ranks that `rank` sends to and receives from in a round. Requires 0 <= round <
//! rounds <= ranks.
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
