// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Rank 0's port, at which it admits the ranks of its job and turns everybody else away.
//!
//! A rank sends a greeting, and rank 0 answers with a challenge. Both contain a new random token.
//! The rank then sends its proof of the secret, which covers both messages. Rank 0 answers with a
//! verdict, and adds its own proof if it admits the rank. So a stranger gets no byte at all, or
//! nothing from which to guess the secret.

#include <poll.h>
#include <sys/socket.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <list>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include <scape/detail/base/warning.hpp>
#include <scape/detail/base/xxh64.hpp>
#include <scape/detail/comm/gloo/proof.hpp>
#include <scape/detail/comm/gloo/timed_socket.hpp>
#include <scape/detail/comm/gloo/verdict.hpp>
#include <scape/detail/comm/link/addresses.hpp>
#include <scape/error.hpp>
#include <scape/span.hpp>

namespace scape::detail {

[[nodiscard]] inline std::uint64_t hash_of_text(std::string_view text) noexcept {
  xxh64 hash;
  hash.add(std::as_bytes(std::span(text)));
  return hash.value();
}

//! The first two messages between a rank and rank 0.
struct handshake {
  //! Its empty line makes a web server answer, which exposes a wrong port at once.
  static constexpr std::array<char, 16> this_protocol = {
      's', 'c', 'a', 'p', 'e', '/', 'g', 'l', 'o', 'o', '/', '2', '\r', '\n', '\r', '\n'};
  enum class side : std::uint64_t { guest, host };

  struct {
    std::array<char, 16> protocol = this_protocol;
    random_token token = {};
    std::uint64_t job = 0;    //!< The hash of the job's name.
    std::int64_t waited = 0;  //!< For how many milliseconds the rank has tried to connect.
    std::int32_t rank = 0, size = 0;
  } greeting;
  struct {
    std::array<char, 16> protocol = this_protocol;
    random_token token = {};
  } challenge;

  //! A proof holds for one connection only, so the time that comparing it takes reveals nothing.
  [[nodiscard]] secret_proof proof_of(side prover, caller who, std::string_view secret) const {
    struct {
      handshake messages;
      side by;
    } const covered{*this, prover};
    return prove(who, secret, message_bytes_of(covered));
  }
};

class door {
 public:
  using clock = timed_socket::clock;

  door(caller who, timed_socket listener, std::string secret, std::string_view job)
      : who_(who),
        listener_(std::move(listener)),
        address_(endpoint::of(listener_.get()).text()),
        secret_(std::move(secret)),
        job_(hash_of_text(job)),
        guests_(at(who.size)) {}

  //! Admits ranks until all are there, and then closes the port. It also does so at `until`, or if
  //! descriptors run out. `timeout` describes `until` in the verdict.
  [[nodiscard]] gloo_verdict admit_all(clock::time_point until, std::string const& timeout) {
    gloo_verdict verdict;
    for (auto absent = missing(); !absent.empty() && verdict.is_fine();) {
      await_news();
      verdict = accept_visitors();
      for (auto v = visitors_.begin(); v != visitors_.end();)
        v = hear(*v) ? std::next(v) : visitors_.erase(v);
      absent = missing();
      if (absent.empty() || clock::now() < until) continue;
      verdict.keep_worse(gloo_verdict::of(
          gloo_verdict::kinds::lost,
          concat({name_ranks(absent), " did not come to ", address_, timeout, last_refusal_}),
          absent[0]));
    }
    listener_ = timed_socket();
    visitors_.clear();
    return verdict;
  }
  //! Returns the admitted ranks' connections by rank.
  [[nodiscard]] std::vector<timed_socket> take_guests() {
    std::vector<timed_socket> sockets;
    sockets.reserve(guests_.size());
    for (auto& each : guests_) sockets.push_back(std::move(each.socket));
    return sockets;
  }

 private:
  //! A connection that has proved nothing yet. `rest` is what has yet to arrive of the greeting,
  //! and then of the proof.
  struct visitor {
    timed_socket socket;
    handshake messages = {};
    secret_proof proof = {};
    bool has_greeted = false;
    std::span<std::byte> rest = message_bytes_of(messages.greeting);
  };
  struct guest {
    timed_socket socket;
    clock::time_point began;
  };
  //! So many strangers may stay connected at a time.
  static constexpr int most_strangers = 16;

  //! Forgets the guests that have left, and returns the ranks without a guest.
  [[nodiscard]] std::vector<int> missing() {
    std::vector<int> ranks;
    for (int r = 1; r < who_.size; ++r) {
      auto& socket = guests_[at(r)].socket;
      std::byte extra{};
      auto rest = message_bytes_of(extra);
      if (socket.is_open() && !(socket.read_some(rest) && !rest.empty())) socket = timed_socket();
      if (!socket.is_open()) ranks.push_back(r);
    }
    return ranks;
  }
  void await_news() const {
    std::vector<pollfd> watched{{listener_.get(), POLLIN, 0}};
    for (auto const& v : visitors_) watched.push_back({v.socket.get(), POLLIN, 0});
    poll(watched.data(), watched.size(), timed_socket::poll_milliseconds);
  }

  //! It accepts only a few at a time, so that their greetings are read before they can be dropped.
  gloo_verdict accept_visitors() {
    for (int i = 0; i < most_strangers / 2; ++i) {
      int const socket = accept4(listener_.get(), nullptr, nullptr, timed_socket::flags);
      if (socket >= 0) {
        visitors_.emplace_back().socket = timed_socket(socket);
        if (std::ssize(visitors_) > who_.size + most_strangers) drop_visitor();
        continue;
      }
      if (errno != EMFILE && errno != ENFILE && errno != ENOBUFS && errno != ENOMEM) break;
      if (visitors_.empty()) {
        return gloo_verdict::of(gloo_verdict::kinds::exhausted,
                                "rank 0 cannot accept a connection: " + errno_text(), 0);
      }
      drop_visitor();
      break;
    }
    return {};
  }
  //! Drops the visitor that has been silent for longest. If it was a rank, it connects again.
  void drop_visitor() {
    auto const silent = std::ranges::find(visitors_, false, &visitor::has_greeted);
    visitors_.erase(silent == visitors_.end() ? visitors_.begin() : silent);
  }

  //! Reads and answers what a visitor has sent. Returns whether it is still a visitor.
  bool hear(visitor& v) {
    if (!v.socket.read_some(v.rest)) return false;
    if (v.messages.greeting.protocol != handshake::this_protocol) return false;
    if (!v.rest.empty()) return true;
    if (std::exchange(v.has_greeted, true)) {
      judge(v);
      return false;
    }
    v.messages.challenge.token = new_token(who_);
    v.rest = v.proof;
    return v.socket.write(message_bytes_of(v.messages.challenge), clock::now());
  }
  void judge(visitor& v) {
    auto const& hello = v.messages.greeting;
    if (auto const why = objection_to(v); !why.empty()) return turn_away(v.socket, why);
    // Of two processes with one rank, the older is probably left over from an earlier start.
    auto const waited = std::clamp<std::int64_t>(hello.waited, 0, std::int64_t{1} << 40);
    auto const began = clock::now() - std::chrono::milliseconds(waited);
    auto& place = guests_[at(hello.rank)];
    if (place.socket.is_open()) {
      bool const is_newer = began > place.began;
      turn_away(is_newer ? place.socket : v.socket,
                concat({"two processes have come to ", address_, " as rank ", hello.rank,
                        ", and the newer one stays; give each its own number"}));
      if (!is_newer) return;
    }
    gloo_verdict const admitted;
    auto const proof = v.messages.proof_of(handshake::side::host, who_, secret_);
    static_cast<void>(v.socket.write(message_bytes_of(admitted), clock::now()) &&
                      v.socket.write(proof, clock::now()));
    place = {std::move(v.socket), began};
  }
  //! Returns why a visitor is no rank of this job, or nothing.
  [[nodiscard]] std::string objection_to(visitor const& v) const {
    auto const& hello = v.messages.greeting;
    auto const name = concat({"rank ", hello.rank, " at ", endpoint::peer_of(v.socket.get()).host});
    if (v.proof != v.messages.proof_of(handshake::side::guest, who_, secret_))
      return name + " has another secret than rank 0; give all ranks the same SCAPE_SECRET";
    if (hello.job != job_) {
      return name + " belongs to another job than rank 0; give a job's ranks the same SCAPE_JOB, " +
             "and each job its own port";
    }
    if (hello.size != who_.size) {
      return concat({"the size is ", who_.size, " on rank 0 and ", hello.size, " on ", name,
                     "; give all ranks the same"});
    }
    return hello.rank > 0 && hello.rank < who_.size ? "" : name + " is outside the job";
  }
  void turn_away(timed_socket const& socket, std::string const& why) {
    auto const verdict = gloo_verdict::of(gloo_verdict::kinds::refused, why);
    static_cast<void>(socket.write(message_bytes_of(verdict), clock::now()));
    if (last_refusal_.empty()) warn(who_, "a process was turned away: " + why);
    last_refusal_ = ". A process was turned away: " + why;
  }

  caller who_;
  timed_socket listener_;
  std::string address_, secret_, last_refusal_;
  std::uint64_t job_;
  std::list<visitor> visitors_;  // The oldest is the first.
  std::vector<guest> guests_;    // They are indexed by rank.
};

}  // namespace scape::detail
