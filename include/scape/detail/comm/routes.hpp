// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The thresholds at which scape's NCCL collectives trade latency against bytes sent. The cost
//! model uses the same values.

#include <algorithm>
#include <bit>
#include <cstdint>
#include <numeric>

namespace scape::detail {

//! An all-gather whose result has at most this size sends directly to every peer, even if a ring
//! would save bytes. At 100 Mbit/s this size takes 21 ms, about the one-way latency of a
//! long-distance link.
inline constexpr std::int64_t direct_gather_bytes = std::int64_t{256} << 10;

//! NCCL runs collectives one after another, and each costs a one-way latency. Several buckets are
//! therefore merged into one collective, up to this many bytes per rank.
inline constexpr std::int64_t shared_collective_bytes = std::int64_t{1} << 20;

//! NCCL splits a rank's ordered list of peers into batches of this size, and distributes the peers
//! over its channels. A channel serves its batches one after another, and each costs a one-way
//! latency.
inline constexpr int nccl_batch_peers = 8;
//! The number of channels that NCCL uses by default over sockets, and the most that it allows.
inline constexpr int nccl_least_channels = 2, nccl_most_channels = 64;

//! NCCL assigns peers to channels in groups from the same machine; this returns the number of
//! groups. `per_machine` must divide the number of ranks on every machine.
[[nodiscard]] constexpr int peer_groups(int ranks, int per_machine) noexcept {
  return ranks / std::gcd(per_machine, nccl_batch_peers);
}

//! Returns the batches of remote peers that the busiest of `channels` serves in turn.
[[nodiscard]] constexpr int nccl_batches(int ranks, int per_machine, int channels) noexcept {
  if (ranks <= per_machine) return 1;
  auto const parts = [](int all, int each) { return (all + each - 1) / each; };
  return std::min(parts(ranks, nccl_batch_peers), parts(peer_groups(ranks, per_machine), channels));
}

//! Returns how many channels an all-to-all needs to cost a single one-way latency, which requires
//! that no channel serves two batches of remote peers. The result is capped at NCCL's maximum.
[[nodiscard]] constexpr int one_trip_channels(int ranks, int per_machine) noexcept {
  if (ranks <= std::max(nccl_batch_peers, per_machine)) return nccl_least_channels;
  auto const groups = std::min(peer_groups(ranks, per_machine), nccl_most_channels);
  return static_cast<int>(std::bit_ceil(static_cast<unsigned>(groups)));
}

}  // namespace scape::detail
