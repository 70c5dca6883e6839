// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! One rank's Gloo connections to its peers. connect_mesh() makes them.

#include <chrono>
#include <cstddef>
#include <memory>
#include <numeric>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include <scape/detail/comm/gloo/sockets.hpp>
#include <scape/detail/comm/gloo/transport.hpp>
#include <scape/error.hpp>
#include <scape/span.hpp>

namespace scape::detail {

class gloo_mesh {
 public:
  //! Describes `counts[r]` connections to each peer r, from the IP address `host`. Both ends must
  //! ask for equally many.
  gloo_mesh(caller who, std::string host, std::vector<int> counts)
      : who_(who), host_(std::move(host)), counts_(std::move(counts)), links_(counts_.size()) {}

  //! What is known of the link to a peer.
  struct link {
    std::chrono::microseconds round_trip{};
    bool leaves_machine = false;
  };

  [[nodiscard]] std::string const& host() const noexcept { return host_; }
  [[nodiscard]] int connections(int peer) const noexcept { return counts_[at(peer)]; }
  [[nodiscard]] int connections() const noexcept {
    return std::accumulate(counts_.begin(), counts_.end(), 0) - counts_[at(who_.rank)];
  }
  [[nodiscard]] link link_to(int peer) const noexcept { return links_[at(peer)]; }
  [[nodiscard]] gloo_pair& pair(int peer, int connection) const {
    return *contexts_[at(connection)]->getPair(peer);
  }
  //! Any connection may send from the result, or receive into it. Gloo no longer accesses the
  //! memory once the result is destroyed.
  [[nodiscard]] gloo_buffer buffer_of(std::span<std::byte const> memory) const {
    return contexts_[0]->createUnboundBuffer(const_cast<std::byte*>(memory.data()), memory.size());
  }
  //! Ends the connections to a peer. This wakes no local wait.
  void close(int peer) const {
    for (int i = 0; i < connections(peer); ++i) {
      // Gloo only closes its descriptor, which tells the peer nothing if a forked child has it too.
      // The duplicate's destructor shuts the socket down.
      auto const duplicate = sockets_[at(i)][at(peer)].duplicate();
      pair(peer, i).close();
    }
  }

 private:
  friend class mesh_attempt;

  caller who_;
  std::string host_;
  std::vector<int> counts_;
  std::vector<link> links_;
  //! Context i has the connection number i to every peer that has so many.
  std::vector<std::shared_ptr<::gloo::transport::Context>> contexts_;
  //! The sockets are indexed by the connection's number, and then by the peer.
  std::vector<std::vector<foreign_socket>> sockets_;
};

}  // namespace scape::detail
