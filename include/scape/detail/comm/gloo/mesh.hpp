// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! One rank's Gloo connections to its peers, and the receives that wait on them.
//!
//! Only the transport layer of Gloo is used. Its interface is the same in Debian 12's snapshot of
//! 2022 and in current sources, unlike that of Gloo's rendezvous.

#include <gloo/transport/context.h>
#include <gloo/transport/device.h>
#include <gloo/transport/pair.h>
#include <gloo/transport/tcp/device.h>
#include <gloo/transport/unbound_buffer.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <exception>
#include <functional>
#include <memory>
#include <mutex>
#include <numeric>
#include <optional>
#include <span>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include <scape/detail/comm/gloo/sockets.hpp>
#include <scape/error.hpp>
#include <scape/span.hpp>

namespace scape::detail {

using gloo_pair = ::gloo::transport::Pair;
using gloo_buffer = std::unique_ptr<::gloo::transport::UnboundBuffer>;

//! Gloo matches the messages of one tag in order, so one tag serves all.
inline constexpr std::uint64_t gloo_tag = 0;
//! The most bytes of one Gloo message.
inline constexpr std::size_t gloo_slot_bytes = std::size_t{1} << 18;
//! The most connections that a rank opens to make long messages faster.
inline constexpr int most_connections = 64;
//! Gloo's own timeout closes all connections without naming a peer, so it must never expire.
inline constexpr std::chrono::hours gloo_forever{24 * 365 * 10};

//! Returns the message of one of Gloo's exceptions without its source location and its advice.
[[nodiscard]] inline std::string gloo_text(std::exception const& e) {
  std::string text = e.what();
  if (auto const end = text.find("] "); text.starts_with('[') && end != std::string::npos)
    text.erase(0, end + 2);
  return text.substr(0, text.find(". This is typically"));
}

//! An all-to-all-v by which ranks swap addresses: `counts[r]` bytes go to rank r, and as many come
//! back.
using address_exchange = std::function<std::vector<std::byte>(
    std::vector<std::byte> const& out, std::span<std::int64_t const> counts)>;

class gloo_mesh {
 public:
  //! Collective. Opens `counts[r]` connections to each peer r, from the IP address `host`. Both
  //! ends must ask for equally many. Throws peer_error if a peer cannot be reached.
  gloo_mesh(caller who, std::string host, std::vector<int> counts,
            std::chrono::milliseconds timeout, address_exchange const& exchange)
      : who_(who),
        host_(std::move(host)),
        counts_(std::move(counts)),
        round_trips_(counts_.size()) {
    auto const slowest_for_bbr = bbr_from(who_);
    std::vector<std::int64_t> bytes;
    bytes.reserve(counts_.size());
    for (int const count : counts_) bytes.push_back(count * std::int64_t{sizeof(address)});
    std::vector<std::byte> own;
    on_threads(1, [&] { own = listen(timeout); });
    connect(exchange(own, bytes));
    tune(timeout, slowest_for_bbr);
  }

  [[nodiscard]] std::string const& host() const noexcept { return host_; }
  [[nodiscard]] int connections(int peer) const noexcept { return counts_[at(peer)]; }
  [[nodiscard]] int connections() const noexcept {
    return std::accumulate(counts_.begin(), counts_.end(), 0) - counts_[at(who_.rank)];
  }
  //! Returns a lower bound on the round trip to a peer. It is exact at one of the two ends.
  [[nodiscard]] std::chrono::microseconds round_trip(int peer) const noexcept {
    return round_trips_[at(peer)];
  }
  [[nodiscard]] gloo_pair& pair(int peer, int connection) const {
    return *contexts_[at(connection)]->getPair(peer);
  }
  //! Any connection may send from the result, or receive into it. Gloo no longer accesses the
  //! memory once the result is destroyed.
  [[nodiscard]] gloo_buffer buffer_of(std::span<std::byte const> memory) const {
    return contexts_[0]->createUnboundBuffer(const_cast<std::byte*>(memory.data()), memory.size());
  }
  //! Resets the connections to a peer. This wakes no local wait.
  void close(int peer) const {
    for (int i = 0; i < connections(peer); ++i) pair(peer, i).close();
  }

 private:
  struct address {
    std::uint64_t length = 0;
    std::array<char, ::gloo::transport::Address::kMaxByteSize> bytes = {};
  };
  static constexpr int connecting_threads = 32;

  //! Runs `work` on `count` threads, and rethrows the first exception.
  template <class F>
  static void on_threads(int count, F const& work) {
    std::mutex mutex;
    std::exception_ptr first;
    auto const guarded = [&](auto const& f) {
      try {
        f();
      } catch (...) {
        std::lock_guard const lock(mutex);
        if (!first) first = std::current_exception();
      }
    };
    std::vector<std::thread> threads(at(count));
    for (auto& each : threads) guarded([&] { each = thread_for_sockets([&] { guarded(work); }); });
    for (auto& each : threads) {
      if (each.joinable()) each.join();
    }
    if (first) std::rethrow_exception(first);
  }

  //! Returns this rank's address of each connection, ordered by peer.
  std::vector<std::byte> listen(std::chrono::milliseconds timeout) try {
    ::gloo::transport::tcp::attr where;
    where.hostname = host_;
    auto const device = ::gloo::transport::tcp::CreateDevice(where);
    contexts_.resize(at(std::max(std::ranges::max(counts_), 1)));
    for (auto& each : contexts_) {
      each = device->createContext(who_.rank, who_.size);
      // Gloo waits five times this long for a connection.
      each->setTimeout(std::max<std::chrono::milliseconds>(timeout / 5, std::chrono::seconds(1)));
    }
    std::vector<address> own;
    for (int peer = 0; peer < who_.size; ++peer) {
      for (int i = 0; i < connections(peer); ++i) {
        own.emplace_back();
        if (peer == who_.rank) continue;
        auto const bytes = contexts_[at(i)]->createPair(peer)->address().bytes();
        own.back().length = std::min(bytes.size(), own.back().bytes.size());
        std::copy_n(bytes.begin(), own.back().length, own.back().bytes.begin());
      }
    }
    auto const bytes = std::as_bytes(std::span(own));
    return {bytes.begin(), bytes.end()};
  } catch (std::exception const& e) {
    throw resource_error(std::string(who_.operation),
                         concat({"Gloo cannot listen at ", host_, ": ", gloo_text(e)}), who_.rank,
                         who_.size);
  }

  //! Each connection blocks a thread at both ends. All ranks take them in one order, that of the
  //! pairs of ranks, so a bounded number of threads cannot deadlock.
  void connect(std::vector<std::byte> const& addresses) const {
    std::vector<std::pair<int, int>> tasks;
    for (int peer = 0; peer < who_.size; ++peer) {
      for (int i = 0; i < connections(peer); ++i) tasks.emplace_back(peer, i);
    }
    std::atomic<std::size_t> next = 0;
    on_threads(std::min(connections(), connecting_threads), [&] {
      for (auto task = next++; task < tasks.size(); task = next++) {
        auto const [peer, i] = tasks[task];
        if (peer == who_.rank) continue;
        address theirs;
        std::memcpy(&theirs, &addresses[task * sizeof(theirs)], sizeof(theirs));
        auto const length = std::min<std::size_t>(theirs.length, theirs.bytes.size());
        try {
          pair(peer, i).connect({theirs.bytes.data(), theirs.bytes.data() + length});
        } catch (std::exception const& e) {
          next = tasks.size();
          throw peer_error(std::string(who_.operation),
                           concat({"rank ", peer, " cannot be connected: ", gloo_text(e),
                                   "; all ranks must reach each other's ports"}),
                           peer, who_.rank, who_.size);
        }
      }
    });
  }

  //! Gloo does not expose its sockets, so they are found by their local ends. Current Gloo accepts
  //! all its connections at one port, so one end may stand for several sockets.
  void tune(std::chrono::milliseconds timeout, std::chrono::microseconds slowest_for_bbr) {
    auto const sockets = connected_sockets();
    for (int peer = 0; peer < who_.size; ++peer) {
      std::optional<std::chrono::microseconds> shortest;
      for (int i = 0; peer != who_.rank && i < connections(peer); ++i) {
        sockaddr_storage own = {};
        auto const bytes = pair(peer, i).address().bytes();  // They begin with a sockaddr_storage.
        std::memcpy(&own, bytes.data(), std::min(bytes.size(), sizeof(own)));
        for (auto [s, end] = sockets.equal_range(endpoint::of(own).text()); s != end; ++s) {
          auto const trip = round_trip_of(s->second);
          shortest = std::min(trip, shortest.value_or(trip));
          keep_alive(s->second, timeout);
          if (trip >= slowest_for_bbr) use_bbr(who_, s->second);
        }
      }
      round_trips_[at(peer)] = shortest.value_or(std::chrono::microseconds::zero());
    }
  }

  caller who_;
  std::string host_;
  std::vector<int> counts_;
  std::vector<std::chrono::microseconds> round_trips_;
  //! Context i has the connection number i to every peer that has so many.
  std::vector<std::shared_ptr<::gloo::transport::Context>> contexts_;
};

//! A ring of receives that wait on one connection. Gloo sends a message only after the receiver has
//! announced a receive for it, so posting them in advance saves a one-way trip. A slot accepts any
//! message up to its size, and takes physical memory only as far as messages have filled it.
class gloo_inbox {
 public:
  gloo_inbox(gloo_mesh const& mesh, int peer, int connection, std::size_t slots)
      : pair_(&mesh.pair(peer, connection)),
        slots_(slots),
        memory_(new std::byte[slots * gloo_slot_bytes]),
        buffer_(mesh.buffer_of({memory_.get(), slots * gloo_slot_bytes})) {}

  //! Posts a receive for every slot that is free, which includes the last one that next() returned.
  //! After a failure, the messages that have arrived can still be read.
  void post() {
    try {
      for (; !failure_ && posted_ < taken_ + slots_; ++posted_)
        pair_->recv(buffer_.get(), gloo_tag, posted_ % slots_ * gloo_slot_bytes, gloo_slot_bytes);
    } catch (std::exception const&) {
      failure_ = std::current_exception();
    }
  }
  //! Waits for the next message, and returns its slot, or null after interrupt(). Throws Gloo's
  //! exception if the connection has failed.
  [[nodiscard]] std::byte const* next() {
    // Gloo reports a failure only to the receives that have not begun, so one must be left.
    if (failure_ && taken_ + 1 >= posted_) std::rethrow_exception(failure_);
    if (!buffer_->waitRecv(nullptr, gloo_forever)) return nullptr;
    return &memory_[taken_++ % slots_ * gloo_slot_bytes];
  }
  //! Ends the current or the next wait, from any thread.
  void interrupt() const { buffer_->abortWaitRecv(); }

 private:
  gloo_pair* pair_;
  std::size_t slots_, posted_ = 0, taken_ = 0;
  std::unique_ptr<std::byte[]> memory_;
  gloo_buffer buffer_;
  std::exception_ptr failure_;
};

}  // namespace scape::detail
