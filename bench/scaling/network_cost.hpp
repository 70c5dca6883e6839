// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! scape/network_cost.hpp under the names that the benchmarks use.

#include <algorithm>
#include <cstdint>
#include <utility>
#include <vector>

#include <scape/detail/comm/routes.hpp>
#include <scape/network_cost.hpp>

#include "host_transport.hpp"

namespace scaling {

using scape::link_cost;
using route = scape::exchange_algorithm;

struct network_cost {
  link_cost link = {};
  route way = route::ring;
  int ranks_per_node = 1;
  link_cost inside = {};
  double per_peer = 0;  //!< seconds that an all-to-all spends on each peer in another node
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

  [[nodiscard]] double exchange(int ranks, double bytes) const {
    link_cost const far{link.latency + round_trip / 2, link.inverse_bandwidth};
    return scape::network_cost{far, way, ranks_per_node, inside}.exchange(ranks, bytes);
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
    return scape::network_cost{link, hops, ranks_per_node, inside}.exchange(ranks, 0) +
           (ranks > ranks_per_node ? round_trip / 2 : 0) +
           (batches(ranks) - 1) * (link.latency + round_trip / 2);
  }
  //! The seconds that each of those messages costs, whatever its length.
  [[nodiscard]] double start_up(int ranks) const {
    return std::max(0, ranks - ranks_per_node) * per_peer;
  }
  [[nodiscard]] double copies(double bytes) const { return through_host ? bytes * pcie : 0; }
};

//! scape::calibrate() for blocks of these bytes per rank, with scratch of its own.
template <scape::communicator C>
[[nodiscard]] link_cost calibrate(scape::host_context ctx, C& comm, route way,
                                  std::vector<std::int64_t> blocks, int repetitions) {
  for (auto& bytes : blocks) bytes *= comm.size();
  scape::calibration_options const options{std::move(blocks), repetitions, way};
  scape::host_buffer const scratch(scape::calibration_bytes(options, comm.size()));
  ctx.scratch = scratch.bytes();
  return scape::calibrate(ctx, comm, options);
}

}  // namespace scaling
