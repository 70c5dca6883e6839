// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Lets ranks that know only rank 0's address talk to each other through it, until Gloo has
//! connected them. Gloo's own stores need a common disk or a Redis server, and admit everybody.

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

#include <algorithm>
#include <chrono>
#include <cstddef>
#include <numeric>
#include <span>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include <scape/detail/base/warning.hpp>
#include <scape/detail/comm/gloo/connect_mesh.hpp>
#include <scape/detail/comm/gloo/door.hpp>
#include <scape/detail/comm/gloo/meeting_point.hpp>
#include <scape/detail/comm/gloo/options.hpp>
#include <scape/detail/comm/gloo/proof.hpp>
#include <scape/detail/comm/gloo/sockets.hpp>
#include <scape/detail/comm/gloo/timed_socket.hpp>
#include <scape/detail/comm/gloo/verdict.hpp>
#include <scape/detail/comm/link/addresses.hpp>
#include <scape/error.hpp>
#include <scape/span.hpp>

namespace scape::detail {

class rendezvous {
 public:
  using clock = timed_socket::clock;

  //! Collective. Returns once rank 0 has admitted all ranks at `address`, and closed that port.
  //! `options` must be completed(). Later calls wait for a rank for `patience`. Throws as the
  //! constructor of gloo_communicator does.
  rendezvous(caller who, std::string address, gloo_options const& options,
             std::chrono::milliseconds patience)
      : who_(who),
        secret_(options.secret.value_or("")),
        job_(options.job.value_or("")),
        point_(who, std::move(address), !secret_.empty()),
        timeout_(options.startup_deadline),
        patience_(patience) {
    // Whatever this process lacks is reported before it waits for anybody.
    static_cast<void>(prove(who_, secret_, message_bytes_of(who_.rank)));
    auto const peers = who_.size - 1;
    room_for(peers + (who_.rank == 0 ? peers : 1), who_.rank).throw_unless_fine(who_);
    who_.rank == 0 ? host() : visit();
    int const on = 1;
    for (auto const& each : links_)
      setsockopt(each.get(), IPPROTO_TCP, TCP_NODELAY, &on, sizeof(on));
  }

  //! Returns this rank's IP address at which the other ranks can reach it.
  [[nodiscard]] std::string const& own_host() const noexcept { return own_host_; }

  //! Collective. `out` has one block of equal size for each rank, and the result one from each.
  [[nodiscard]] std::vector<std::byte> exchange(std::vector<std::byte> const& out) const {
    std::vector<std::byte> in(out.size());
    if (who_.rank != 0) {
      ask(out).throw_unless_fine(who_);
      if (!links_[0].read(in, clock::now() + patience_)) loss_of(0).throw_unless_fine(who_);
      return in;
    }
    auto const block = out.size() / at(who_.size);
    std::vector<std::byte> all(out.size() * at(who_.size));
    std::ranges::copy(out, all.begin());
    announce(collect(all)).throw_unless_fine(who_);
    auto const until = clock::now() + patience_;
    for (auto to = at(who_.size); to-- > 0;) {
      for (std::size_t from = 0; from < at(who_.size); ++from)
        std::copy_n(&all[from * out.size() + to * block], block, &in[from * block]);
      // A rank that is gone by now is named in the next call.
      if (to > 0) static_cast<void>(links_[to].write(in, until));
    }
    return in;
  }

  //! Collective. Returns the worst of all ranks' verdicts.
  [[nodiscard]] gloo_verdict agree(gloo_verdict const& own) const {
    if (who_.rank != 0) return ask(message_bytes_of(own));
    std::vector all(at(who_.size), own);
    auto worst = collect(std::as_writable_bytes(std::span(all)));
    if (worst.is_fine()) std::ranges::for_each(all, [&](auto const& v) { worst.keep_worse(v); });
    return announce(worst);
  }

 private:
  //! Rank 0 may have begun to wait later than another rank, and only it knows who is missing. So
  //! the others wait this much longer.
  static constexpr std::chrono::seconds answer_timeout{2};
  //! A rank that has not reached rank 0 after this time says so, and keeps trying.
  static constexpr std::chrono::seconds quiet_time{10};

  // The following functions run on rank 0.

  void host() {
    auto listener = point_.listen();
    own_host_ = endpoint::of(listener.get()).host;
    door entrance(who_, std::move(listener), secret_, job_);
    auto const verdict = entrance.admit_all(began_ + timeout_, within_timeout());
    links_ = entrance.take_guests();
    // If ranks on other machines have come, all need the address that one of those has reached.
    for (int r = 1; r < who_.size && (r == 1 || is_loopback(own_host_)); ++r)
      own_host_ = endpoint::of(links_[at(r)].get()).host;
    announce(verdict.is_fine() ? gloo_verdict::of(verdict.kind, own_host_) : verdict)
        .throw_unless_fine(who_);
  }
  //! Reads each other rank's equal part of `all`.
  [[nodiscard]] gloo_verdict collect(std::span<std::byte> all) const {
    auto const part = all.size() / at(who_.size);
    auto const until = clock::now() + patience_;
    for (int r = 1; r < who_.size; ++r) {
      if (!links_[at(r)].read(all.subspan(at(r) * part, part), until)) return loss_of(r);
    }
    return {};
  }
  [[nodiscard]] gloo_verdict announce(gloo_verdict const& verdict) const {
    auto const until = clock::now() + answer_timeout;
    for (auto const& each : links_)
      static_cast<void>(each.is_open() && each.write(message_bytes_of(verdict), until));
    return verdict;
  }

  // The following functions run on the other ranks.

  //! It also retries a name that does not resolve, as that of a container that is still starting.
  void visit() {
    auto const until = began_ + timeout_;
    auto& link = links_.emplace_back();
    for (bool has_warned = false;; std::this_thread::sleep_for(std::chrono::milliseconds(20))) {
      link = point_.dial(until);
      if (link.is_open() && is_admitted(until + answer_timeout)) break;
      auto const why = link.is_open() ? "no rank 0 answers at that port" : point_.failure();
      auto const& address = point_.address();
      if (clock::now() >= until)
        fail(0, concat({"rank 0 did not listen at ", address, within_timeout(), ": ", why}));
      if (clock::now() >= began_ + quiet_time && !std::exchange(has_warned, true))
        warn(who_, concat({"still waiting for rank 0 at ", address, ": ", why}));
    }
    keep_alive(link.get(), timeout_);
    gloo_verdict verdict;
    if (!link.read(message_bytes_of(verdict), until + answer_timeout)) {
      if (clock::now() < until + answer_timeout) loss_of(0).throw_unless_fine(who_);
      fail(-1, concat({"1 or more of the ", who_.size, " ranks did not come", within_timeout()}));
    }
    verdict.throw_unless_fine(who_);
    own_host_ = endpoint::of(link.get()).host;
    if (is_loopback(own_host_)) own_host_ = verdict.text();  // This is rank 0's machine.
  }
  //! Returns false if the connection ends first, and throws if this rank is turned away.
  [[nodiscard]] bool is_admitted(clock::time_point until) const {
    auto const& link = links_[0];
    handshake messages;
    messages.greeting = {
        .token = new_token(who_),
        .job = hash_of_text(job_),
        .waited = std::chrono::floor<std::chrono::milliseconds>(clock::now() - began_).count(),
        .rank = who_.rank,
        .size = who_.size};
    bool const is_challenged = link.write(message_bytes_of(messages.greeting), until) &&
                               link.read(message_bytes_of(messages.challenge), until);
    if (messages.challenge.protocol != handshake::this_protocol)
      fail(0, concat({"another program than rank 0 listens at ", point_.address()}));
    gloo_verdict verdict;
    if (!is_challenged ||
        !link.write(messages.proof_of(handshake::side::guest, who_, secret_), until) ||
        !link.read(message_bytes_of(verdict), until))
      return false;
    verdict.throw_unless_fine(who_);
    secret_proof proof = {};
    if (!link.read(proof, until)) return false;
    if (proof != messages.proof_of(handshake::side::host, who_, secret_))
      fail(0, concat({"the program at ", point_.address(), " does not know the job's secret"}));
    return true;
  }
  [[nodiscard]] gloo_verdict ask(std::span<std::byte const> message) const {
    auto const until = clock::now() + patience_ + answer_timeout;
    // Rank 0's verdict is readable even if it has left since.
    static_cast<void>(links_[0].write(message, until));
    gloo_verdict verdict;
    return links_[0].read(message_bytes_of(verdict), until) ? verdict : loss_of(0);
  }

  [[nodiscard]] gloo_verdict loss_of(int peer) const {
    return gloo_verdict::of(gloo_verdict::kinds::lost,
                            concat({"rank ", peer, " has closed the connection at ",
                                    point_.address(), ", or no longer answers"}),
                            peer);
  }
  [[nodiscard]] std::string within_timeout() const {
    return concat({" within ", timeout_.count(), " ms"});
  }
  [[noreturn]] void fail(int peer, std::string const& text) const {
    throw peer_error(std::string(who_.operation), text, peer, who_.rank, who_.size);
  }

  caller who_;
  std::string secret_, job_, own_host_;
  meeting_point point_;
  std::chrono::milliseconds timeout_, patience_;
  clock::time_point began_ = clock::now();
  std::vector<timed_socket> links_;  // They are indexed by the rank at their other end.
};

//! Collective. Gives the ranks that meet at `address` one connection to each other.
[[nodiscard]] inline gloo_mesh first_mesh(caller who, std::string address,
                                          gloo_options const& options) {
  // A rank reports on an attempt once its connections and then their tokens have timed out.
  auto const patience = std::max(options.deadline, 3 * connect_timeout(options, who.size));
  rendezvous const meeting(who, std::move(address), options, patience);
  introducer group{who, std::vector<int>(at(who.size)),
                   [&](auto const& out, auto) { return meeting.exchange(out); },
                   [&](auto const& own) { return meeting.agree(own); }};
  std::iota(group.members.begin(), group.members.end(), 0);
  return connect_mesh({who, meeting.own_host(), std::vector(at(who.size), 1)}, options, group);
}

}  // namespace scape::detail
