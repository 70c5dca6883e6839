// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Gives a Gloo communicator as many connections as its links need.
//!
//! Stock Linux limits a connection to about 3 MB per round trip, and clouds limit its rate. So
//! ranks with distant peers time exchanges on 1, 3, 9 and more connections per peer, for as long as
//! the rate grows nearly as much. More than the link needs would overrun it, and cost CPU time,
//! since TCP hands a slow connection's data to the network in small segments. The same messages
//! warm up the connections' congestion control.
//!
//! A peer is distant if the link to it is long. In a job without such links, it is distant if it is
//! on another machine.

#include <algorithm>
#include <array>
#include <chrono>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <mutex>
#include <span>
#include <utility>
#include <vector>

#include <scape/context/host.hpp>
#include <scape/detail/base/hash_word.hpp>
#include <scape/detail/base/huge_pages.hpp>
#include <scape/detail/comm/gloo/connect_mesh.hpp>
#include <scape/detail/comm/gloo/engine.hpp>
#include <scape/detail/comm/gloo/options.hpp>

namespace scape::detail {

//! Collective. Returns every rank's value.
template <class T>
[[nodiscard]] std::vector<T> gather_over(gloo_engine& engine, T const& own) {
  std::vector<T> all(at(engine.size()));
  std::vector<std::int64_t> const counts(all.size(), sizeof(T));
  auto const recv = std::as_writable_bytes(std::span(all));
  engine.wait(engine.all_gather(std::as_bytes(std::span(&own, 1)), recv, counts), {});
  return all;
}

//! Collective over `parent`. Connects its ranks `members`, among which this rank is number
//! who.rank, by counts[i] connections to member i.
[[nodiscard]] inline std::unique_ptr<gloo_engine> connect_through(caller who, gloo_engine& parent,
                                                                  std::span<int const> members,
                                                                  std::vector<int> counts,
                                                                  gloo_options const& options) {
  auto const swap_addresses = [&](std::vector<std::byte> const& out, gloo_engine::counts bytes) {
    // The parent's blocks are in the order of its own ranks.
    std::vector<std::int64_t> by_rank(at(parent.size()));
    for (std::size_t i = 0; i < members.size(); ++i) by_rank[at(members[i])] = bytes[i];
    auto const copy = [&](auto const& from, auto& to, bool to_parent) {
      for (int i = 0; i < std::ssize(members); ++i) {
        auto const here = block_begin(bytes, i), there = block_begin(by_rank, members[at(i)]);
        copy_bytes(to.data() + (to_parent ? there : here), from.data() + (to_parent ? here : there),
                   bytes[at(i)]);
      }
    };
    std::vector<std::byte> sent(out.size()), received(out.size());
    copy(out, sent, /*to_parent=*/true);
    parent.wait(parent.exchange(sent, by_rank, received, by_rank), {});
    copy(received, sent, /*to_parent=*/false);
    return sent;
  };
  auto const agree = [&](gloo_verdict const& own) {
    gloo_verdict worst;
    for (auto const& each : gather_over(parent, own)) worst.keep_worse(each);
    return worst;
  };
  introducer const group{{who.operation, parent.rank(), parent.size()},
                         {members.begin(), members.end()},
                         swap_addresses,
                         agree};
  return std::make_unique<gloo_engine>(
      who, connect_mesh({who, parent.host(), std::move(counts)}, options, group), options.deadline);
}

//! Its functions are collective, and decide alike on all ranks.
class link_trial {
 public:
  //! `first` has one connection per peer. Returns it, or an engine with more connections.
  [[nodiscard]] static std::unique_ptr<gloo_engine> run(caller who,
                                                        std::unique_ptr<gloo_engine> first,
                                                        gloo_options const& options) {
    link_trial trial(who, std::move(first), options);
    if (auto const count = options.connections > 0 ? options.connections : trial.planned())
      return count == 1 ? std::move(trial.engine_) : trial.with_connections(count);
    trial.measure();
    return std::move(trial.engine_);
  }

 private:
  using clock = std::chrono::steady_clock;

  //! What a trial has found. A rank had at most `peers` distant ones. Short links have a
  //! `round_trip` of 0.
  struct plan {
    int connections = 0, peers = 0;
    double round_trip = 0;
  };
  using plans = std::array<plan, 2>;  //!< The first is for short links, the second for long ones.
  //! This process's last trials, which spare a split or a regroup another.
  struct memory {
    std::mutex mutex;
    plans last;
  };
  static memory& remembered() {
    static memory one;
    return one;
  }

  //! The bytes per rank in the first and in the largest exchange.
  static constexpr double first_bytes = 1 << 16, most_bytes = 1 << 26;
  //! So long an exchange has filled its connections.
  static constexpr double full_round_trips = 4;
  //! An exchange of the warm-up is at most so many times as long as the last.
  static constexpr double warm_up_growth = 4;
  static constexpr double quick_round_trips = 1.25;  //!< So short a one needs no more of them.
  //! On short links, this many seconds take the round trip's place in the lengths of exchanges.
  static constexpr double short_link_period = 0.005;
  static constexpr int growth = 3;  //!< Each trial has so many times the last one's connections.
  static constexpr double trial_round_trips = 2.5;  //!< It takes so long if the rate grows as much.
  static constexpr double least_gain = 1.2;  //!< It must multiply the rate by this much to stay.
  static constexpr double good_share = 0.7;  //!< It ends early at this share of the rate hoped for.
  //! It also ends if an exchange has the old rate for so long, which no chance explains.
  static constexpr double steady_seconds = 0.25;

  link_trial(caller who, std::unique_ptr<gloo_engine> first, gloo_options const& options)
      : who_(who), options_(options), engine_(std::move(first)) {
    auto const trips = agreed_round_trips();
    auto const long_peers = peers_where([&](int r) { return trips[at(r)] >= long_round_trip; });
    auto const remote_peers =
        peers_where([&](int r) { return engine_->link_to(r).leaves_machine; });
    // Two sets of further connections are open during a trial, each with one to every other peer.
    auto const others = 2 * (who.size + spare_descriptors);
    struct survey {
      plans known;
      double round_trip;
      std::int64_t long_peers, remote_peers, affordable, asked;
    } mine{.known = {},
           .round_trip = std::chrono::duration<double>(std::ranges::max(trips)).count(),
           .long_peers = std::ssize(long_peers),
           .remote_peers = std::ssize(remote_peers),
           .affordable = (free_descriptors(others + 2 * most_connections) - others) / 2,
           .asked = options.connections};
    {
      std::lock_guard const lock(remembered().mutex);
      mine.known = remembered().last;
    }
    auto const all = gather_over(*engine_, mine);
    for (int r = 0; auto const& each : all) {
      expect_equal(who, concat({"connections of rank ", r++}), each.asked, mine.asked,
                   "give all ranks the same value");
      if (each.long_peers > 0) round_trip_ = std::max(round_trip_, each.round_trip);
      affordable_ = std::min(affordable_, static_cast<int>(each.affordable));
    }
    for (auto const& each : all) {
      auto const distant = has_long_links() ? each.long_peers : each.remote_peers;
      peers_ = std::max(peers_, static_cast<int>(distant));
      known_.push_back(each.known[has_long_links() ? 1 : 0]);
    }
    distant_ = has_long_links() ? long_peers : remote_peers;
    if (mine.asked > 0) distant_ = peers_where([](int) { return true; });
  }
  //! Returns the round trip to each rank, as the longer one of what the two ends have measured.
  [[nodiscard]] std::vector<std::chrono::microseconds> agreed_round_trips() const {
    std::vector<std::chrono::microseconds> own(at(who_.size)), trips(own);
    for (int r = 0; r < who_.size; ++r) own[at(r)] = engine_->link_to(r).round_trip;
    std::vector<std::int64_t> const counts(own.size(), sizeof(own[0]));
    engine_->wait(engine_->exchange(std::as_bytes(std::span(own)), counts,
                                    std::as_writable_bytes(std::span(trips)), counts),
                  {});
    for (std::size_t r = 0; r < own.size(); ++r) trips[r] = std::max(trips[r], own[r]);
    return trips;
  }
  template <class F>
  [[nodiscard]] std::vector<int> peers_where(F const& holds) const {
    std::vector<int> peers;
    for (int r = 0; r < who_.size; ++r) {
      if (r != who_.rank && holds(r)) peers.push_back(r);
    }
    return peers;
  }

  //! Returns the connections per distant peer, or 0 if only a trial can tell.
  [[nodiscard]] int planned() const noexcept {
    if (peers_ == 0 || most_per_peer() == 1) return 1;
    for (auto const& p : known_) {
      bool const is_alike = p.round_trip >= round_trip_ / 2 && p.round_trip <= round_trip_ * 2;
      if (p.connections > 0 && is_alike && (p.connections > 1 || peers_ >= p.peers))
        return std::min((p.connections * p.peers + peers_ - 1) / peers_, most_per_peer());
    }
    return 0;
  }
  [[nodiscard]] int most_per_peer() const noexcept { return std::max(affordable_ / peers_, 1); }
  [[nodiscard]] bool has_long_links() const noexcept { return round_trip_ > 0; }
  [[nodiscard]] double period() const noexcept {
    return has_long_links() ? round_trip_ : short_link_period;
  }
  [[nodiscard]] std::unique_ptr<gloo_engine> with_connections(int count) const {
    std::vector<int> all(at(who_.size)), counts(all.size(), 1);
    std::ranges::generate(all, [rank = 0]() mutable { return rank++; });
    for (int const r : distant_) counts[at(r)] = count;
    return connect_through(who_, *engine_, all, std::move(counts), options_);
  }

  void measure() {
    // The bytes are random, since a VPN may compress them.
    resize_in_huge_pages(noise_, 2 * static_cast<std::size_t>(most_bytes) / sizeof(noise_[0]));
    for (std::size_t i = 0; i < noise_.size() / 2; ++i) noise_[i] = hash_word(i, 1);
    int count = 1;
    auto rate = warm_up();
    while (count < most_per_peer() && rate * period() * quick_round_trips < most_bytes) {
      auto const more = std::min(growth * count, most_per_peer());
      auto const factor = static_cast<double>(more) / count;
      auto wider = with_connections(more);
      auto const gain = rate_of_new(*wider, rate, rate * factor) / rate;
      if (gain < least_gain) break;
      engine_ = std::move(wider);
      count = more;
      rate *= gain;
      if (gain < std::sqrt(factor)) break;  // The link is full.
    }
    std::lock_guard const lock(remembered().mutex);
    remembered().last[has_long_links() ? 1 : 0] = {count, peers_, round_trip_};
  }
  //! Raises the exchanges' size until the connections are full, and returns their rate.
  double warm_up() {
    auto const until = begin_series(*engine_);
    for (auto bytes = first_bytes;;) {
      auto const last = time(*engine_, bytes, until);
      auto const rate = rate_of(bytes, last.seconds);
      if (last.is_late || last.seconds > full_round_trips * period() || bytes >= most_bytes)
        return rate;
      auto const filling = (full_round_trips + 1) * period() * rate;
      bytes = std::min({warm_up_growth * bytes, filling, most_bytes});
    }
  }
  //! The first exchange on new connections goes to TCP's slow start, and does not count, unless
  //! it uses up the series' time. One that has neither the `old` nor the `hoped` rate may have been
  //! disturbed.
  double rate_of_new(gloo_engine& engine, double old, double hoped) {
    auto const until = begin_series(engine);
    auto const first = std::min(period() * hoped, most_bytes);
    if (auto const cold = time(engine, first, until); cold.is_late)
      return rate_of(first, cold.seconds);
    auto const bytes = std::min(trial_round_trips * period() * hoped, most_bytes);
    double best = 0;
    for (int attempt = 0; attempt < 3; ++attempt) {
      auto const last = time(engine, bytes, until);
      auto const rate = rate_of(bytes, last.seconds);
      best = std::max(best, rate);
      bool const is_full =
          last.seconds > steady_seconds && rate > old / least_gain && rate < old * least_gain;
      if (best >= good_share * hoped || is_full || last.is_late) break;
    }
    return best;
  }

  struct timing {
    double seconds = 0;
    bool is_late = false;
  };
  //! Times an exchange of at most `bytes` per rank, and tells whether `until` has passed.
  timing time(gloo_engine& engine, double bytes, clock::time_point until) {
    std::vector<std::int64_t> counts(at(who_.size));
    for (int const r : distant_) counts[at(r)] = static_cast<std::int64_t>(bytes / peers_);
    auto const total = at(block_begin(counts, who_.size));
    auto const all = std::as_writable_bytes(std::span(noise_));
    auto const start = clock::now();
    engine.wait(engine.exchange(all.first(total), counts, all.last(total), counts), {});
    auto const now = clock::now();
    timing worst;
    for (auto const each : gather_over(
             engine, timing{std::chrono::duration<double>(now - start).count(), now > until}))
      worst = {std::max(worst.seconds, each.seconds), worst.is_late || each.is_late};
    return worst;
  }
  //! Returns an exchange's bytes per second, apart from its latency.
  [[nodiscard]] double rate_of(double bytes, double seconds) const noexcept {
    return bytes / std::max(seconds - round_trip_ / 2, round_trip_ / 2);
  }
  //! Lets the ranks start a series of exchanges together, which starts no further one after the
  //! returned time.
  [[nodiscard]] clock::time_point begin_series(gloo_engine& engine) const {
    static_cast<void>(gather_over(engine, char{}));
    std::chrono::duration<double> const longest(std::max(4.0, 40 * round_trip_));
    return clock::now() +
           std::min(std::chrono::ceil<std::chrono::milliseconds>(longest), options_.deadline / 8);
  }

  caller who_;
  gloo_options const& options_;
  std::unique_ptr<gloo_engine> engine_;
  std::vector<int> distant_;
  int peers_ = 0;                      // The most distant peers of any rank.
  double round_trip_ = 0;              // The longest one, in seconds, or 0 without long links.
  int affordable_ = most_connections;  // All ranks have the descriptors to try so many.
  std::vector<plan> known_;
  std::vector<std::uint64_t> noise_;
};

}  // namespace scape::detail
