// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What collectives cost on a network of known latency and bandwidth.

#include <algorithm>
#include <bit>
#include <cstdint>
#include <string>

#include <scape/detail/comm/routes.hpp>
#include <scape/error.hpp>

#include "host_transport.hpp"

namespace scaling {

//! A message of b bytes takes latency + b * inverse_bandwidth.
struct link_cost {
  double latency = 0;            //!< alpha, in seconds
  double inverse_bandwidth = 0;  //!< beta, in seconds per byte
};

//! The communication pattern of a reduce-scatter or an all-gather among P ranks. The patterns move
//! the same number of bytes, but differ in the number of rounds.
enum class route : std::uint8_t {
  ring,    //!< P - 1 rounds of one block
  direct,  //!< one round: all blocks at once
  tree,    //!< ceil(log2 P) rounds (Bruck, recursive halving, NCCL's PAT)
  grid     //!< two hops on a grid of about sqrt(P) x sqrt(P) ranks, with partial sums in between
};

//! Returns the number of sequential rounds, each costing one latency, that `way` needs for
//! `ranks` ranks.
[[nodiscard]] constexpr int exchange_rounds(route way, int ranks) noexcept {
  if (way == route::ring || ranks == 1) return ranks - 1;
  if (way == route::direct) return 1;
  if (way == route::grid) {
    int rows = 1;
    while (std::int64_t{rows} * rows < ranks) ++rows;
    return rows - 1 + (ranks - 1) / rows;
  }
  return static_cast<int>(std::bit_width(static_cast<unsigned>(ranks - 1)));
}

//! A network of identical nodes and ranks, with full-duplex links and no other traffic.
struct network_cost {
  link_cost link = {};  //!< one rank's link to other nodes
  route way = route::ring;
  int ranks_per_node = 1;
  link_cost inside = {};  //!< one rank's link to the other ranks of its node
  double per_peer = 0;    //!< seconds that an all-to-all spends on each peer in another node
  //! Seconds between two nodes, on top of link.latency. Each round of a collective takes half of
  //! it; an all-to-all has one round for each of its batches.
  double round_trip = 0;
  int channels = 0;  //!< the most that NCCL may use; 0 for a transport without batches
  //! scape's sparse messages go through pinned memory, and a host thread waits for the network.
  bool through_host = false;
  double pcie = 0;  //!< seconds per byte of those copies, which precede and follow each transfer
  host_transport tcp = {};  //!< with through_host

  //! The batches of peers that the busiest channel serves in turn.
  [[nodiscard]] int batches(int ranks) const {
    if (channels == 0 || through_host) return 1;
    return scape::detail::nccl_batches(ranks, ranks_per_node, channels);
  }

  //! A reduce-scatter or an all-gather in which each rank receives `bytes`.
  [[nodiscard]] double exchange(int ranks, double bytes) const {
    return two_stages({link.latency + round_trip / 2, link.inverse_bandwidth}, way, ranks, bytes);
  }
  //! Unlike a reduce-scatter it sums nothing within a node, so every message crosses the link.
  [[nodiscard]] double all_to_all(int ranks, double message) const {
    return sends(ranks, message) + copies(2 * (ranks - 1) * message);
  }
  //! scape's all-gather between GPUs, which brings `bytes` to each rank. It sends to all peers at
  //! once, unless it is long, ranks share a node, and NCCL carries it.
  [[nodiscard]] double all_gather(int ranks, double bytes) const {
    if (ranks == 1) return 0;
    auto const block = bytes / (ranks - 1);
    bool const is_long = block * ranks > scape::detail::direct_gather_bytes;
    if (is_long && ranks_per_node > 1 && !through_host) return exchange(ranks, bytes);
    return sends(ranks, block) + copies(block + bytes);
  }
  //! Seconds in which every rank sends a message to each peer.
  [[nodiscard]] double sends(int ranks, double message) const {
    auto const local = std::min(ranks, ranks_per_node);
    auto between = (ranks - local) * message * link.inverse_bandwidth;
    if (through_host) {
      between =
          std::max(between, tcp.least_seconds(ranks - local, message, round_trip + 2 * link.latency,
                                              link.inverse_bandwidth));
    }
    return trip(ranks) +
           std::max((local - 1) * message * inside.inverse_bandwidth, start_up(ranks) + between);
  }
  //! The latency of sends(), which messages that are in flight together pay once.
  [[nodiscard]] double trip(int ranks) const {
    auto const hops = through_host ? route::direct : way;
    return two_stages(link, hops, ranks, 0) + (ranks > ranks_per_node ? round_trip / 2 : 0) +
           (batches(ranks) - 1) * (link.latency + round_trip / 2);
  }
  //! The seconds that each of those messages costs, whatever its length.
  [[nodiscard]] double start_up(int ranks) const {
    return std::max(0, ranks - ranks_per_node) * per_peer;
  }
  [[nodiscard]] double copies(double bytes) const { return through_host ? bytes * pcie : 0; }

  //! Seconds of an exchange within each node, and then of one over `far` between the ranks with the
  //! same local rank, which moves 1 / ranks_per_node of the vector. Throws argument_error unless
  //! the ranks fill their nodes, or have only one.
  [[nodiscard]] double two_stages(link_cost const& far, route hops, int ranks, double bytes) const {
    auto const within = std::min(ranks, ranks_per_node);
    scape::detail::expect(within >= 1 && ranks % within == 0, "network_cost", [&] {
      return std::to_string(ranks) + " ranks do not fill nodes of " +
             std::to_string(ranks_per_node) + "; give a multiple, or a single node";
    });
    if (ranks == 1) return 0;
    auto const nodes = ranks / within;
    auto const seconds = [&](link_cost const& level, int members, int blocks) {
      return exchange_rounds(hops, members) * level.latency +
             bytes * blocks / (ranks - 1) * level.inverse_bandwidth;
    };
    return seconds(inside, within, nodes * (within - 1)) + seconds(far, nodes, nodes - 1);
  }
};

}  // namespace scaling
