// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Decides how many TCP connections a link needs. The caller does all I/O.
//!
//! Stock Linux limits a connection to about 3 MB per round trip, packet loss without BBR limits it
//! much more, and clouds limit its rate. So the ranks time exchanges on 1, 3, 9 and more
//! connections per peer, for as long as the rate grows nearly as much. More than the link needs
//! would overrun it, and cost CPU time, since TCP hands a slow connection's data to the network in
//! small segments.
//!
//! The same messages warm up BBR, which paces at a multiple of the highest rate that it has
//! measured. With messages below the bandwidth-delay product, it measures only part of the link's.

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <functional>

namespace scape::detail {

//! The most connections that a rank opens to make long messages faster, to all peers together.
inline constexpr int most_connections = 64;
//! The most bytes that a rank sends in one exchange of a trial.
inline constexpr std::int64_t most_trial_bytes = 1 << 26;

//! The result of a trial. A process remembers it, which spares a split or a regroup another.
struct link_plan {
  int connections = 0;            //!< Per peer. A plan with 0 suits no link.
  std::int64_t stripe_bytes = 0;  //!< A shorter stripe is not worth a connection of its own.
  double rate = 0;                //!< In bytes per second and rank.
  std::int64_t bytes = 0;         //!< The plan holds for exchanges of up to this size.
  int peers = 0;                  //!< The trial had so many.
  double round_trip = 0;          //!< In seconds.
};

//! All ranks describe a link by the same values, so its functions decide alike on all of them.
struct link_trial {
  double round_trip;                           //!< The longest one of any rank, in seconds.
  double timeout;                              //!< The communicator's, in seconds.
  int peers;                                   //!< The most that any rank has across the link.
  std::int64_t most_bytes = most_trial_bytes;  //!< No exchange needs to be longer.
  int affordable = most_connections;           //!< Each rank can open so many connections.

  //! Collective. Divides so many bytes among the peers, and returns the slowest rank's seconds.
  using timer = std::function<double(std::int64_t bytes)>;
  //! Collective. Switches to a plan's connections. Returns their number, which stays the old one if
  //! the ranks cannot open more.
  using connector = std::function<int(link_plan const&)>;

  [[nodiscard]] int most_per_peer() const noexcept { return std::max(affordable / peers, 1); }

  //! Returns whether a plan was made for a similar link.
  [[nodiscard]] bool suits(link_plan const& plan) const noexcept {
    auto const ratio = std::max(plan.round_trip, least_period) / period();
    // If one connection to each of many peers has filled the link, fewer peers may need more.
    bool const has_enough = plan.connections > 1 || (plan.connections == 1 && peers >= plan.peers);
    return ratio > 0.5 && ratio < 2 && most_bytes <= plan.bytes && has_enough;
  }
  //! Divides the connections of a plan that suits this link among its peers.
  [[nodiscard]] link_plan adapted(link_plan plan) const noexcept {
    plan.connections = std::min((plan.connections * plan.peers - 1) / peers + 1, most_per_peer());
    return plan;
  }

  //! Raises the exchanges' size until the connections are saturated, and returns their rate.
  [[nodiscard]] double warm_up(timer const& time) const {
    auto left = series_seconds();
    for (auto bytes = first_bytes;;) {
      auto const last = exchange(time, bytes, left);
      if (left < 0 || last.seconds > full_periods * period() || bytes >= longest())
        return last.rate;
      bytes = std::min(warm_up_growth * bytes, (full_periods + 1) * period() * last.rate);
    }
  }

  //! Finds the connections that the link needs, beginning with the `open` ones per peer. It leaves
  //! them in use, and warmed up.
  [[nodiscard]] link_plan measure(int open, timer const& time, connector const& use) const {
    auto const rate = warm_up(time);
    auto const stripe = std::clamp(std::llround(rate * period() / peers / open / 8),
                                   shortest_stripe, longest_stripe);
    auto const most = std::min(most_per_peer(), static_cast<int>(most_bytes / stripe / peers));
    link_plan plan{open, stripe, rate, most_bytes, peers, round_trip};
    while (plan.connections < most && plan.rate * quick_periods * period() < longest()) {
      auto wider = plan;
      wider.connections = std::min(growth * plan.connections, most);
      auto const factor = static_cast<double>(wider.connections) / plan.connections;
      wider.rate *= factor;
      if (use(wider) != wider.connections) break;
      wider.rate = rate_of_new(time, plan.rate, wider.rate);
      auto const gain = wider.rate / plan.rate;
      if (gain >= least_gain) plan = wider;
      if (gain < std::max(std::sqrt(factor), least_gain)) {
        plan.bytes = most_trial_bytes;  // The link is full, so longer exchanges need no more.
        break;
      }
    }
    use(plan);
    return plan;
  }

 private:
  //! The lengths of exchanges are counted in periods. A period is a round trip, but at least so
  //! many seconds, or the exchanges would be too short to time.
  static constexpr double least_period = 0.005;
  static constexpr double first_bytes = 1 << 16;
  //! An exchange that lasts so many periods has saturated its connections.
  static constexpr double full_periods = 4;
  //! An exchange of the warm-up is at most so many times as long as the last.
  static constexpr double warm_up_growth = 4;
  //! If the longest exchange is sent within so many periods, more connections cannot shorten it.
  static constexpr double quick_periods = 1.25;
  static constexpr int growth = 3;  //!< Each trial has so many times the last one's connections.
  static constexpr double trial_periods = 2.5;  //!< It takes so long if the rate grows as much.
  static constexpr double least_gain = 1.2;     //!< It must multiply the rate by this much to stay.
  static constexpr double good_share = 0.7;  //!< It ends early at this share of the rate hoped for.
  //! It also ends if an exchange has the old rate for so long, which no chance explains.
  static constexpr double steady_seconds = 0.25;
  //! A stripe has an eighth of what a connection carries in a period, within these bounds.
  static constexpr long long shortest_stripe = 1 << 15, longest_stripe = 1 << 18;

  [[nodiscard]] double period() const noexcept { return std::max(round_trip, least_period); }
  [[nodiscard]] double longest() const noexcept { return static_cast<double>(most_bytes); }
  //! A series of exchanges on the same connections starts no further one after this time.
  [[nodiscard]] double series_seconds() const noexcept {
    return std::min(std::max(4.0, 40 * round_trip), timeout / 8);
  }

  struct timing {
    double seconds, rate;  //!< The rate leaves the latency out.
  };
  //! Times an exchange of up to `bytes`, and deducts it from the seconds that its series has
  //! `left`.
  [[nodiscard]] timing exchange(timer const& time, double bytes, double& left) const {
    bytes = std::min(bytes, longest());
    auto const seconds = time(std::llround(bytes)), latency = round_trip / 2;
    left -= seconds + latency;  // The ranks need a further trip to agree on the time.
    return {seconds, bytes / std::max({seconds - latency, latency, 1e-6})};
  }
  //! The first exchange on new connections goes to TCP's slow start, and does not count, unless
  //! it uses up the series' time. One that has neither the `old` nor the `hoped` rate may have been
  //! disturbed, and is repeated once.
  [[nodiscard]] double rate_of_new(timer const& time, double old, double hoped) const {
    auto left = series_seconds();
    if (auto const cold = exchange(time, period() * hoped, left); left < 0) return cold.rate;
    auto const bytes = trial_periods * period() * hoped;
    auto const [seconds, rate] = exchange(time, bytes, left);
    bool const is_full =
        seconds > steady_seconds && rate > old / least_gain && rate < old * least_gain;
    if (rate >= good_share * hoped || is_full || left < 0) return rate;
    return std::max(rate, exchange(time, bytes, left).rate);
  }
};

}  // namespace scape::detail
