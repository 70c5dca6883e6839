// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Where NCCL's collectives trade trips for bytes. The cost model uses the same limits.

#include <algorithm>
#include <bit>
#include <cstdint>
#include <numeric>

namespace scape::detail {

//! Up to this size of its result, an all-gather sends directly to every peer, even where a ring
//! would save bytes. At 100 Mbit/s these bytes take 21 ms, about one trip on a long link.
inline constexpr std::int64_t direct_gather_bytes = std::int64_t{256} << 10;

//! NCCL runs collectives in turn, at a trip each. So buckets share one, up to this many bytes
//! per rank.
inline constexpr std::int64_t shared_collective_bytes = std::int64_t{1} << 20;

//! NCCL orders a rank's peers, cuts that list into batches of this many, and deals the peers out to
//! its channels. A channel serves its batches in turn, at a one-way trip each.
inline constexpr int nccl_batch_peers = 8;
//! NCCL chooses the first of these over sockets, and allows no more than the second.
inline constexpr int nccl_least_channels = 2, nccl_most_channels = 64;

//! NCCL deals peers of one machine out together. Returns the number of such groups, where
//! `per_machine` divides the ranks of every machine.
[[nodiscard]] constexpr int peer_groups(int ranks, int per_machine) noexcept {
  return ranks / std::gcd(per_machine, nccl_batch_peers);
}

//! Returns the channels with which none serves two batches between machines, or else the most.
[[nodiscard]] constexpr int one_trip_channels(int ranks, int per_machine) noexcept {
  if (ranks <= std::max(nccl_batch_peers, per_machine)) return nccl_least_channels;
  auto const groups = std::min(peer_groups(ranks, per_machine), nccl_most_channels);
  return static_cast<int>(std::bit_ceil(static_cast<unsigned>(groups)));
}

}  // namespace scape::detail
