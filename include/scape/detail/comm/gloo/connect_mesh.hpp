// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Connects ranks with Gloo, and makes sure that each connection leads to the right peer.
//!
//! Gloo gives a connection to whoever reaches its port first. So the ports are open only while the
//! ranks connect, and each connection must first deliver a random token, which only the right peer
//! was told. If one does not, all ranks start again with new ports.

#include <fcntl.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <exception>
#include <functional>
#include <map>
#include <mutex>
#include <span>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include <scape/detail/comm/gloo/meeting_point.hpp>
#include <scape/detail/comm/gloo/mesh.hpp>
#include <scape/detail/comm/gloo/options.hpp>
#include <scape/detail/comm/gloo/proof.hpp>
#include <scape/detail/comm/gloo/sockets.hpp>
#include <scape/detail/comm/gloo/transport.hpp>
#include <scape/detail/comm/gloo/verdict.hpp>
#include <scape/detail/comm/link/addresses.hpp>
#include <scape/error.hpp>
#include <scape/span.hpp>

namespace scape::detail {

//! A group whose ranks can talk already, and know that they belong together. It introduces some of
//! them to each other. Its functions are collective over the whole group.
struct introducer {
  caller who;                //!< This rank in the group. Errors use the group's numbers.
  std::vector<int> members;  //!< The group's numbers of the ranks that connect.
  //! An all-to-all-v: `counts[i]` bytes go to member i, and as many come back.
  std::function<std::vector<std::byte>(std::vector<std::byte> const& out,
                                       std::span<std::int64_t const> counts)>
      exchange;
  //! Returns the worst of all ranks' verdicts.
  std::function<gloo_verdict(gloo_verdict const&)> agree;
};

//! Returns how long ranks wait for a connection. All of them are present by then, so only a large
//! job needs more than a few round trips.
[[nodiscard]] inline std::chrono::milliseconds connect_timeout(gloo_options const& options,
                                                               int size) noexcept {
  using std::chrono::milliseconds;
  return std::clamp(options.deadline, milliseconds(5000), milliseconds(10'000 + 50 * size));
}

class mesh_attempt {
 public:
  mesh_attempt(gloo_mesh mesh, gloo_options const& options, introducer const& group)
      : mesh_(std::move(mesh)),
        who_(mesh_.who_),
        options_(options),
        group_(group),
        timeout_(connect_timeout(options, who_.size)) {
    for (int peer = 0; peer < who_.size; ++peer) {
      for (int i = 0; i < mesh_.connections(peer); ++i) connections_.push_back({peer, i});
    }
  }

  //! Collective over the group, on all of whose ranks it returns the same.
  [[nodiscard]] gloo_verdict run() {
    note(room_for(mesh_.connections(), group_.who.rank));
    if (verdict_.is_fine()) on_threads(1, [&] { listen(); });
    if (swap_offers()) {
      connect_all();
      if (verdict_.is_fine()) check_tokens();
      if (verdict_.is_fine()) tune();
    }
    // Closing ends the peers' waits for tokens. It also keeps a connection that Gloo has given up
    // from succeeding later, which would end the process.
    if (!verdict_.is_fine()) {
      connections_.clear();
      mesh_.contexts_.clear();
    }
    return group_.agree(verdict_);
  }
  [[nodiscard]] gloo_mesh take_mesh() noexcept { return std::move(mesh_); }

 private:
  using kinds = gloo_verdict::kinds;
  using clock = std::chrono::steady_clock;
  static constexpr int connecting_threads = 32;

  //! A token and the address of one end of a connection. A rank that cannot listen leaves it empty.
  struct offer {
    random_token token = {};
    std::uint64_t length = 0;
    std::array<char, ::gloo::transport::Address::kMaxByteSize> bytes = {};

    [[nodiscard]] static offer of(random_token const& token, gloo_pair const& pair) {
      auto const address = pair.address().bytes();
      offer result{token};
      result.length = std::min(address.size(), result.bytes.size());
      std::copy_n(address.begin(), result.length, result.bytes.begin());
      return result;
    }
    [[nodiscard]] std::span<char const> address() const noexcept {
      return std::span(bytes).first(std::min<std::size_t>(length, bytes.size()));
    }
  };
  struct connection {
    int peer = 0, number = 0;
    offer own = {}, theirs = {};     //!< They go through the group, and tell where to connect.
    offer sent = {}, received = {};  //!< They go over the connection, and return the tokens.
    gloo_buffer sending = {}, receiving = {};
  };

  [[nodiscard]] bool is_real(connection const& c) const noexcept { return c.peer != who_.rank; }
  [[nodiscard]] gloo_pair& pair(connection const& c) const { return mesh_.pair(c.peer, c.number); }
  void note(gloo_verdict const& verdict) {
    std::lock_guard const lock(mutex_);
    verdict_.keep_worse(verdict);
  }
  void note_failure(kinds kind, connection const& c, std::string const& why) {
    auto const peer = group_.members[at(c.peer)];
    note(gloo_verdict::of(
        kind,
        concat({"rank ", group_.who.rank, " at ", gloo_endpoint(c.own.address()).text(),
                " and rank ", peer, " at ", gloo_endpoint(c.theirs.address()).text(),
                " cannot be connected: ", why, "; all ranks must reach each other's ports"}),
        peer));
  }
  //! Runs `work` on `count` threads. What one of them throws means that this rank lacks something.
  template <class F>
  void on_threads(int count, F const& work) {
    auto const guarded = [&](auto const& f) {
      try {
        f();
      } catch (std::exception const& e) {
        note(gloo_verdict::of(kinds::exhausted,
                              concat({"rank ", group_.who.rank, " cannot use Gloo at ",
                                      mesh_.host(), ": ", gloo_text(e)}),
                              group_.who.rank));
      }
    };
    std::vector<std::thread> threads(at(count));
    for (auto& each : threads) guarded([&] { each = thread_for_sockets([&] { guarded(work); }); });
    for (auto& each : threads) {
      if (each.joinable()) each.join();
    }
  }

  void listen() {
    if (mesh_.connections() == 0) return;
    ::gloo::transport::tcp::attr where;
    where.hostname = mesh_.host();
    auto const device = ::gloo::transport::tcp::CreateDevice(where);
    mesh_.contexts_.resize(at(std::ranges::max(mesh_.counts_)));
    for (auto& each : mesh_.contexts_) {
      each = device->createContext(who_.rank, who_.size);
      each->setTimeout(timeout_ / 5);  // Gloo waits five times this long for a connection.
    }
    for (auto& c : connections_) {
      if (!is_real(c)) continue;
      c.own = offer::of(new_token(who_), *mesh_.contexts_[at(c.number)]->createPair(c.peer));
      if (listener_ < 0 && has_shared_port(pair(c)))
        listener_ = listener_at(gloo_endpoint(c.own.address()));
    }
    device_ = device.get();
  }
  //! Returns whether all ranks listen.
  bool swap_offers() {
    std::vector<std::int64_t> counts;
    counts.reserve(mesh_.counts_.size());
    for (int const count : mesh_.counts_) counts.push_back(count * std::int64_t{sizeof(offer)});
    std::vector<std::byte> out(connections_.size() * sizeof(offer));
    for (std::size_t i = 0; verdict_.is_fine() && i < connections_.size(); ++i)
      std::memcpy(&out[i * sizeof(offer)], &connections_[i].own, sizeof(offer));
    auto const in = group_.exchange(out, counts);
    for (std::size_t i = 0; i < connections_.size(); ++i)
      std::memcpy(&connections_[i].theirs, &in[i * sizeof(offer)], sizeof(offer));
    return verdict_.is_fine() && std::ranges::none_of(connections_, [&](auto const& c) {
             return is_real(c) && c.theirs.length == 0;
           });
  }

  //! Each connection blocks a thread at both ends. All ranks take them in one order, that of the
  //! pairs of ranks, so a bounded number of threads cannot deadlock.
  void connect_all() {
    std::atomic<std::size_t> next = 0;
    on_threads(std::min(mesh_.connections(), connecting_threads), [&] {
      for (auto i = next++; i < connections_.size(); i = next++) {
        auto& c = connections_[i];
        auto const began = clock::now();
        try {
          if (is_real(c)) connect(c);
        } catch (std::exception const& e) {
          // After a quick failure, the other peers still wait for their connections.
          if (clock::now() - began < timeout_ * 9 / 10) {
            note_failure(kinds::disturbed, c, gloo_text(e));
            release_peer(c);
            continue;
          }
          note_failure(kinds::lost, c, concat({"no answer within ", timeout_.count(), " ms"}));
          next = connections_.size();
        }
      }
    });
    if (listener_ >= 0) on_threads(1, [&] { stop_listening(*device_, listener_); });
  }
  void connect(connection& c) const {
    auto const address = c.theirs.address();
    pair(c).connect({address.begin(), address.end()});
    c.sent = offer::of(c.theirs.token, pair(c));
    c.receiving = mesh_.buffer_of(message_bytes_of(c.received));
    c.sending = mesh_.buffer_of(message_bytes_of(c.sent));
    pair(c).recv(c.receiving.get(), gloo_tag, 0, sizeof(offer));
    pair(c).send(c.sending.get(), gloo_tag, 0, sizeof(offer));
  }
  //! Debian's Gloo does not dial if a stranger has used the pair's own port. The peer would wait
  //! for its timeout, so an empty connection makes it fail at once too.
  void release_peer(connection const& c) const {
    if (has_shared_port(pair(c))) return;
    meeting_point port(who_, gloo_endpoint(c.theirs.address()).text(), /*has_secret=*/true);
    static_cast<void>(port.dial(clock::now() + timeout_ / 5));
  }
  void check_tokens() {
    auto const until = clock::now() + timeout_;
    for (auto const& c : connections_) {
      if (!is_real(c)) continue;
      auto const rest = std::chrono::ceil<std::chrono::milliseconds>(until - clock::now());
      try {
        c.receiving->waitRecv(nullptr, std::max(rest, std::chrono::milliseconds(1)));
      } catch (std::exception const& e) {
        return note_failure(kinds::disturbed, c, gloo_text(e));
      }
      if (c.received.token != c.own.token)
        return note_failure(kinds::disturbed, c, "another program has taken the port");
    }
  }

  //! Gloo does not expose its sockets, so they are found by their two ends. If the peer's end has
  //! passed through NAT, several sockets at a shared port may qualify. All of those are tuned, and
  //! the rest is left to the peer, which has dialled and knows its socket.
  void tune() {
    auto const sockets = connected_sockets();
    std::map<std::string, int> by_ends;
    for (auto const& [own, socket] : sockets)
      by_ends.emplace(own + ' ' + endpoint::peer_of(socket).text(), socket);
    mesh_.sockets_.assign(mesh_.contexts_.size(), std::vector<foreign_socket>(at(who_.size)));
    for (auto const& c : connections_) {
      if (!is_real(c)) continue;
      auto const own = gloo_endpoint(c.sent.address()).text();
      std::vector<int> found;
      if (auto const exact = by_ends.find(own + ' ' + gloo_endpoint(c.received.address()).text());
          exact != by_ends.end()) {
        found.push_back(exact->second);
      } else {
        for (auto [s, end] = sockets.equal_range(own); s != end; ++s) found.push_back(s->second);
      }
      for (int const socket : found) {
        fcntl(socket, F_SETFD, FD_CLOEXEC);
        tune_or_warn(who_, socket, options_.deadline);
      }
      auto& link = mesh_.links_[at(c.peer)];
      link.leaves_machine = gloo_endpoint(c.theirs.address()).host != mesh_.host();
      if (found.size() != 1) continue;
      mesh_.sockets_[at(c.number)][at(c.peer)] = foreign_socket(found[0]);
      if (c.number > 0) continue;
      link.round_trip = tcp_state_of(found[0]).round_trip;
      check_exposure(c, found[0], link.round_trip);
    }
  }
  void check_exposure(connection const& c, int socket, std::chrono::microseconds round_trip) {
    auto const own = endpoint::of(socket).host, peer = endpoint::peer_of(socket).host;
    if (peer.empty()) return;  // The connection has failed since, which its first use reports.
    auto const why = link_refusal(peer, own, round_trip, options_.trusted_network.value_or(false));
    if (why.empty()) return;
    note(gloo_verdict::of(kinds::refused, concat({"between ranks ", group_.who.rank, " and ",
                                                  group_.members[at(c.peer)], ", ", why})));
  }

  gloo_mesh mesh_;
  caller who_;
  gloo_options const& options_;
  introducer const& group_;
  std::chrono::milliseconds timeout_;
  std::vector<connection> connections_;          // They are ordered by peer, and include this rank.
  ::gloo::transport::Device* device_ = nullptr;  // The mesh's contexts own it.
  int listener_ = -1;
  std::mutex mutex_;  // It guards the verdict while several threads run.
  gloo_verdict verdict_;
};

//! Collective over `group`. Opens the connections that `wanted` describes. Throws as the
//! constructor of gloo_communicator does.
[[nodiscard]] inline gloo_mesh connect_mesh(gloo_mesh const& wanted, gloo_options const& options,
                                            introducer const& group) {
  constexpr int most_attempts = 8;
  for (int number = 1;; ++number) {
    mesh_attempt attempt(wanted, options, group);
    auto const verdict = attempt.run();
    if (verdict.is_fine()) return attempt.take_mesh();
    if (verdict.kind != gloo_verdict::kinds::disturbed || number == most_attempts)
      verdict.throw_unless_fine(group.who);
  }
}

}  // namespace scape::detail
