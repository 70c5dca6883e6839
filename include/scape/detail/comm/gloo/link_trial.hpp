// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Gives a Gloo communicator as many connections as its links need, which link_trial decides.
//!
//! A peer is distant if the link to it is long. In a job without such links, it is distant if it is
//! on another machine.

#include <algorithm>
#include <array>
#include <chrono>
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
#include <scape/detail/comm/link/trial.hpp>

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
class gloo_trial {
 public:
  //! `first` has one connection per peer. Returns it, or an engine with more connections.
  [[nodiscard]] static std::unique_ptr<gloo_engine> run(caller who,
                                                        std::unique_ptr<gloo_engine> first,
                                                        gloo_options const& options) {
    gloo_trial trial(who, std::move(first), options);
    if (auto const count = options.connections > 0 ? options.connections : trial.planned()) {
      trial.use(count);
    } else {
      trial.measure();
    }
    return std::move(trial.engine_);
  }

 private:
  using seconds = std::chrono::duration<double>;
  using plans = std::array<link_plan, 2>;  //!< They are for short links, and for long ones.
  static inline plans last_plans;          //!< This process's last trials have found them.
  static inline std::mutex plans_mutex;

  gloo_trial(caller who, std::unique_ptr<gloo_engine> first, gloo_options const& options)
      : who_(who),
        options_(options),
        engine_(std::move(first)),
        link_{.round_trip = 0, .timeout = seconds(options.deadline).count(), .peers = 0} {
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
           .round_trip = seconds(std::ranges::max(trips)).count(),
           .long_peers = std::ssize(long_peers),
           .remote_peers = std::ssize(remote_peers),
           .affordable = (free_descriptors(others + 2 * most_connections) - others) / 2,
           .asked = options.connections};
    {
      std::lock_guard const lock(plans_mutex);
      mine.known = last_plans;
    }
    auto const all = gather_over(*engine_, mine);
    for (int r = 0; auto const& each : all) {
      expect_equal(who, concat({"connections of rank ", r++}), each.asked, mine.asked,
                   "give all ranks the same value");
      if (each.long_peers > 0) link_.round_trip = std::max(link_.round_trip, each.round_trip);
      link_.affordable = std::min(link_.affordable, static_cast<int>(each.affordable));
    }
    for (auto const& each : all) {
      auto const distant = has_long_links() ? each.long_peers : each.remote_peers;
      link_.peers = std::max(link_.peers, static_cast<int>(distant));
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
    if (link_.peers == 0 || link_.most_per_peer() == 1) return 1;
    for (auto const& plan : known_) {
      if (link_.suits(plan)) return link_.adapted(plan).connections;
    }
    return 0;
  }
  [[nodiscard]] bool has_long_links() const noexcept { return link_.round_trip > 0; }
  //! Switches to `count` connections per distant peer. Fewer must be those from before the last
  //! switch, which stay open for that.
  int use(int count) {
    if (count < count_) engine_ = std::move(narrower_);
    if (count > count_) {
      std::vector<int> all(at(who_.size)), counts(all.size(), 1);
      std::ranges::generate(all, [rank = 0]() mutable { return rank++; });
      for (int const r : distant_) counts[at(r)] = count;
      narrower_ = std::move(engine_);
      engine_ = connect_through(who_, *narrower_, all, std::move(counts), options_);
    }
    return count_ = count;
  }

  void measure() {
    // The bytes are random, since a VPN may compress them.
    resize_in_huge_pages(noise_, 2 * at(link_.most_bytes) / sizeof(noise_[0]));
    for (std::size_t i = 0; i < noise_.size() / 2; ++i) noise_[i] = hash_word(i, 1);
    static_cast<void>(gather_over(*engine_, char{}));  // No rank may time another's allocation.
    auto const plan = link_.measure(
        count_, [&](std::int64_t bytes) { return time(bytes); },
        [&](link_plan const& next) { return use(next.connections); });
    std::lock_guard const lock(plans_mutex);
    last_plans[has_long_links() ? 1 : 0] = plan;
  }
  [[nodiscard]] double time(std::int64_t bytes) {
    std::vector<std::int64_t> counts(at(who_.size));
    for (int const r : distant_) counts[at(r)] = bytes / link_.peers;
    auto const total = at(block_begin(counts, who_.size));
    auto const all = std::as_writable_bytes(std::span(noise_));
    auto const start = std::chrono::steady_clock::now();
    engine_->wait(engine_->exchange(all.first(total), counts, all.last(total), counts), {});
    seconds const own = std::chrono::steady_clock::now() - start;
    return std::ranges::max(gather_over(*engine_, own.count()));
  }

  caller who_;
  gloo_options const& options_;
  std::unique_ptr<gloo_engine> engine_, narrower_;
  int count_ = 1;    // The connections of `engine_` per distant peer.
  link_trial link_;  // Its round trip is 0 in a job without long links.
  std::vector<int> distant_;
  std::vector<link_plan> known_;
  std::vector<std::uint64_t> noise_;
};

}  // namespace scape::detail
