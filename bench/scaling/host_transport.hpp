// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The limits of the PyTorch package's host transport, which sends over gloo's TCP connections.

#include <algorithm>
#include <limits>

namespace scaling {

//! The microseconds of a host thread for sending one message to a peer and receiving the peer's.
inline constexpr double host_us_per_peer = 100;
//! The MB that a connection carries per round trip with Linux's default TCP buffers.
inline constexpr double stock_window_mb = 3;

struct host_transport {
  //! A rank spreads long messages over at most this many connections, but has one for each peer.
  static constexpr int most_connections = 64;
  //! Below this round trip in seconds, it spreads nothing.
  static constexpr double least_round_trip = 4e-3;
  //! Receives are posted in advance for the bytes that this rate carries in a one-way latency.
  static constexpr double posted_rate = 10e9 / 8, least_posted = 8 << 20, most_posted = 64 << 20;

  double window = std::numeric_limits<double>::infinity();  //!< bytes per connection and round trip

  [[nodiscard]] static int connections_per_peer(int peers, double round_trip) noexcept {
    return round_trip < least_round_trip ? 1 : std::max(1, most_connections / peers);
  }
  //! The least seconds until the last byte of a `message` to each of `peers` has left. The first
  //! window leaves at once, and bytes without a posted receive wait for the receiver's notice.
  [[nodiscard]] double least_seconds(int peers, double message, double round_trip,
                                     double inverse_bandwidth) const noexcept {
    if (peers == 0) return 0;
    auto const windows = message / (connections_per_peer(peers, round_trip) * window);
    auto const posted = std::clamp(posted_rate * round_trip / 2, least_posted, most_posted);
    auto const rest = peers * message - posted;
    return std::max((windows - 1) * round_trip,
                    rest > 0 ? round_trip / 2 + rest * inverse_bandwidth : 0);
  }
};

}  // namespace scaling
