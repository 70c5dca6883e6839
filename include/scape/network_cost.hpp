// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What collectives cost on a network of known latency and bandwidth, and how to measure the two.

#include <algorithm>
#include <bit>
#include <cmath>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <string>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/context/host.hpp>
#include <scape/detail/base/stopwatch.hpp>
#include <scape/error.hpp>
#include <scape/gather.hpp>
#include <scape/wire.hpp>
#include <scape/workspace.hpp>

namespace scape {

//! A message of b bytes takes latency + b * inverse_bandwidth.
struct link_cost {
  double latency = 0;            //!< alpha, in seconds
  double inverse_bandwidth = 0;  //!< beta, in seconds per byte
};

//! The communication pattern of a reduce-scatter or an all-gather among P ranks. The patterns move
//! the same number of bytes, but differ in the number of rounds.
enum class exchange_algorithm : std::uint8_t {
  ring,    //!< P - 1 rounds of one block
  direct,  //!< one round: all blocks at once
  tree,    //!< ceil(log2 P) rounds (Bruck, recursive halving, NCCL's PAT)
  grid     //!< two hops on a grid of about sqrt(P) x sqrt(P) ranks, with partial sums in between
};

//! Returns the number of sequential rounds, each costing one latency, that `algorithm` needs for
//! `ranks` ranks.
[[nodiscard]] constexpr int exchange_rounds(exchange_algorithm algorithm, int ranks) noexcept {
  if (algorithm == exchange_algorithm::ring || ranks == 1) return ranks - 1;
  if (algorithm == exchange_algorithm::direct) return 1;
  if (algorithm == exchange_algorithm::grid) {
    int rows = 1;
    while (std::int64_t{rows} * rows < ranks) ++rows;
    return rows - 1 + (ranks - 1) / rows;
  }
  return static_cast<int>(std::bit_width(static_cast<unsigned>(ranks - 1)));
}

namespace detail {

inline void expect_valid(caller op, link_cost const& link) {
  expect(link.latency >= 0 && detail::is_finite(link.latency), op,
         "a latency is not a finite number of seconds, 0 or more");
  expect(link.inverse_bandwidth >= 0 && detail::is_finite(link.inverse_bandwidth), op,
         "an inverse bandwidth is not a finite number of seconds per byte, 0 or more");
}

}  // namespace detail

//! A cost model for a network of identical nodes and ranks. It assumes full-duplex links without
//! other traffic.
struct network_cost {
  link_cost link = {};  //!< one rank's link to other nodes
  exchange_algorithm algorithm = exchange_algorithm::ring;
  //! If this is above 1, a collective runs in two consecutive stages: within each node, and between
  //! the ranks with the same local rank. The second stage moves 1 / ranks_per_node of the vector.
  int ranks_per_node = 1;
  link_cost inside = {};  //!< one rank's link to the other ranks of its node

  //! Predicts the seconds of a reduce-scatter or an all-gather in which each rank receives `bytes`.
  //! With one rank per node, that is exchange_rounds() * latency + bytes * inverse_bandwidth.
  //! Throws argument_error if `ranks` or ranks_per_node is below 1, or if `ranks` exceeds
  //! ranks_per_node and is not a multiple of it.
  [[nodiscard]] double exchange(int ranks, double bytes) const {
    auto const [nodes, within] = split("network_cost::exchange", ranks);
    if (ranks == 1) return 0;
    auto const seconds = [&](link_cost const& level, int members, int blocks) {
      return exchange_rounds(algorithm, members) * level.latency +
             bytes * blocks / (ranks - 1) * level.inverse_bandwidth;
    };
    return seconds(inside, within, nodes * (within - 1)) + seconds(link, nodes, nodes - 1);
  }

  //! Predicts the seconds of a small all-reduce by recursive doubling. A level with n members takes
  //! ceil(log2 n) rounds, each of which sends all `bytes`. Throws like exchange().
  [[nodiscard]] double all_reduce(int ranks, double bytes) const {
    auto const [nodes, within] = split("network_cost::all_reduce", ranks);
    auto const seconds = [&](link_cost const& level, int members) {
      auto const rounds = exchange_rounds(exchange_algorithm::tree, members);
      return rounds * level.latency + rounds * bytes * level.inverse_bandwidth;
    };
    return seconds(inside, within) + seconds(link, nodes);
  }

 private:
  struct levels {
    int nodes, within;
  };
  [[nodiscard]] levels split(detail::caller op, int ranks) const {
    detail::expect(ranks >= 1, op, [&] {
      return "the number of ranks is " + std::to_string(ranks) + ", expected at least 1";
    });
    detail::expect(ranks_per_node >= 1, op, "ranks_per_node is below 1");
    if (ranks <= ranks_per_node) return {1, ranks};
    detail::expect(ranks % ranks_per_node == 0, op, [&] {
      return std::to_string(ranks) + " ranks do not fill nodes of " +
             std::to_string(ranks_per_node) + "; give a multiple, or a single node";
    });
    return {ranks / ranks_per_node, ranks_per_node};
  }
};

//! A measured reduce-scatter or all-gather.
struct exchange_sample {
  exchange_algorithm algorithm = exchange_algorithm::ring;
  int ranks = 2;
  double bytes = 0;    //!< bytes that each rank received
  double seconds = 0;  //!< time until the slowest rank finished
};

//! Fits a non-negative latency and inverse bandwidth to the samples. The fit minimises the squared
//! *relative* errors of the predicted times, so that small messages count as much as large ones.
//! Throws argument_error unless every sample has at least two ranks and a positive time, and at
//! least two samples differ in their bytes per round.
[[nodiscard]] inline link_cost fit_link(std::span<exchange_sample const> samples) {
  detail::caller const op = "fit_link";
  // Each sample gives one least-squares equation, a * latency + b * inverse_bandwidth = 1. Column b
  // is orthogonalized against column a, which loses less precision than the normal equations.
  double aa = 0, ab = 0, bb = 0, a1 = 0, b1 = 0;
  auto const for_each_row = [&](auto const& f) {
    for (auto const& s : samples) {
      f(exchange_rounds(s.algorithm, s.ranks) / s.seconds, s.bytes / s.seconds);
    }
  };
  for (auto const& s : samples) {
    detail::expect(s.ranks >= 2, op, "a sample of fewer than two ranks says nothing of a link");
    detail::expect(s.seconds > 0 && detail::is_finite(s.seconds), op,
                   "a sample's time is not a positive number of seconds");
    detail::expect(s.bytes >= 0 && detail::is_finite(s.bytes), op,
                   "a sample's bytes are not a finite number, 0 or more");
  }
  for_each_row([&](double a, double b) {
    aa += a * a;
    ab += a * b;
    bb += b * b;
    a1 += a;
    b1 += b;
  });
  double const along = aa > 0 ? ab / aa : 0;
  double across = 0, across1 = 0;
  for_each_row([&](double a, double b) {
    double const rest = b - along * a;
    across += rest * rest;
    across1 += rest;
  });
  detail::expect(aa > 0 && across > 1e-20 * bb, op,
                 "the samples cannot tell latency from bandwidth; give at least two sizes");
  double const inverse_bandwidth = across1 / across;
  double const latency = (a1 - ab * inverse_bandwidth) / aa;
  if (inverse_bandwidth < 0) return {a1 / aa, 0};
  if (latency < 0) return {0, b1 / bb};
  return {latency, inverse_bandwidth};
}

struct calibration_options {
  //! Bytes of the vectors that are scattered and gathered, rounded up to whole floats per rank.
  std::vector<std::int64_t> sizes = {std::int64_t{1} << 10, std::int64_t{1} << 14,
                                     std::int64_t{1} << 18, std::int64_t{1} << 22};
  int repetitions = 9;  //!< how often each measurement is repeated; the median time is used
  //! The pattern that the communicator is assumed to use. It determines the number of rounds by
  //! which the measured latency is divided.
  exchange_algorithm algorithm = exchange_algorithm::ring;
};

namespace detail {

//! Returns the floats per rank, rounded up, when a vector of `size` bytes is split over `ranks`.
constexpr std::int64_t calibration_block(std::int64_t size, int ranks) noexcept {
  auto const bytes = std::int64_t{sizeof(float)} * ranks;
  return size / bytes + (size % bytes != 0 ? 1 : 0);
}

inline void expect_valid(caller op, calibration_options const& o) {
  expect(o.repetitions >= 1, op, "repetitions is below 1");
  expect(std::ranges::all_of(o.sizes, [](auto size) { return size >= 1; }), op,
         "a size is below 1 byte");
  expect(std::ranges::all_of(o.sizes, [](auto size) { return size <= std::int64_t{1} << 48; }), op,
         "a size is above 2^48 bytes");
}

}  // namespace detail

//! Returns the scratch bytes that calibrate() needs. Throws argument_error if an option or `ranks`
//! is below 1.
[[nodiscard]] inline std::size_t calibration_bytes(calibration_options const& options, int ranks) {
  detail::expect_valid("calibration_bytes", options);
  detail::expect(ranks >= 1, "calibration_bytes", [&] {
    return "the number of ranks is " + std::to_string(ranks) + ", expected at least 1";
  });
  auto const largest = options.sizes.empty() ? 0 : std::ranges::max(options.sizes);
  auto const floats = detail::calibration_block(largest, ranks) * ranks;
  return workspace_size()
      .add<float>(floats)
      .add<float>(floats)
      .add<std::int64_t>(ranks)
      .add<double>(options.repetitions)
      .bytes();
}

//! Collective. Measures the network's latency and bandwidth by timing all-to-all-v and all-gather
//! calls. Each call starts after a barrier and counts with the slowest rank's time, so all ranks
//! get the same result. With a single rank, both numbers are 0. It takes a fraction of a second on
//! most networks. Every rank must pass the same options.
//!
//! @param ctx  scratch: calibration_bytes(options, ranks)
//! Throws argument_error, before anything is started, for options that fit_link() cannot use.
template <communicator C>
requires std::same_as<typename C::context_type, host_context>
[[nodiscard]] link_cost calibrate(host_context const& ctx, C& comm,
                                  calibration_options const& options = {}) {
  detail::caller const op{"calibrate", comm.rank(), comm.size()};
  auto const ranks = comm.size();
  auto const block = [&](std::int64_t size) { return detail::calibration_block(size, ranks); };
  detail::expect_valid(op, options);
  detail::expect(!options.sizes.empty() && block(std::ranges::min(options.sizes)) !=
                                               block(std::ranges::max(options.sizes)),
                 op, "the sizes give equal blocks; give at least two that differ");
  arena scratch(ctx.scratch, op);
  auto const repetitions = std::int64_t{options.repetitions};
  auto const buffer = scratch.take<float>(block(std::ranges::max(options.sizes)) * ranks);
  auto const received = scratch.take<float>(std::ssize(buffer));
  auto const counts = scratch.take<std::int64_t>(ranks);
  auto const slowest = scratch.take<double>(repetitions);
  if (ranks == 1) return {};

  std::ranges::fill(buffer, 0.0F);
  std::vector<exchange_sample> samples;
  auto const measure = [&](std::int64_t size, auto const& exchange) {
    for (auto& seconds : slowest) {
      static_cast<void>(scape::gather(ctx, comm, 0));
      detail::stopwatch watch;
      exchange();
      seconds = std::ranges::max(scape::gather(ctx, comm, 1e-3 * watch.lap()));
    }
    auto const median = slowest.begin() + repetitions / 2;
    std::nth_element(slowest.begin(), median, slowest.end());
    samples.push_back({options.algorithm, ranks,
                       static_cast<double>(block(size)) * sizeof(float) * (ranks - 1),
                       std::max(*median, 1e-9)});
  };
  // Measure the largest size first, to use up the burst allowance of a rate-limited link.
  auto sizes = options.sizes;
  std::ranges::sort(sizes, std::greater<>());
  for (auto const size : sizes) {
    auto const bytes = static_cast<std::size_t>(block(size)) * sizeof(float);
    auto const send = std::as_bytes(buffer).first(bytes * counts.size());
    auto const recv = std::as_writable_bytes(received).first(send.size());
    std::ranges::fill(counts, static_cast<std::int64_t>(bytes));
    measure(size, [&] { comm.exchange(ctx, send, counts, recv, counts).wait(ctx); });
    measure(size, [&] { comm.all_gather(ctx, send.first(bytes), recv, counts).wait(ctx); });
  }
  return fit_link(samples);
}

}  // namespace scape
