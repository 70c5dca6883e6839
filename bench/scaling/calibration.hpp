// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Measures the latency and the bandwidth of a network.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/detail/base/stopwatch.hpp>
#include <scape/error.hpp>
#include <scape/gather.hpp>

#include "network_cost.hpp"

namespace scaling {

//! A measured collective of one round.
struct exchange_sample {
  double bytes = 0;    //!< bytes that each rank received
  double seconds = 0;  //!< time until the slowest rank finished; positive
};

//! Fits a non-negative latency and inverse bandwidth to the samples. The fit minimises the squared
//! *relative* errors of the predicted times, so that small messages count as much as large ones.
//! Throws argument_error unless at least two samples differ in their bytes.
[[nodiscard]] inline link_cost fit_link(std::span<exchange_sample const> samples) {
  // Each sample gives one least-squares equation, a * latency + b * inverse_bandwidth = 1. Column b
  // is orthogonalized against column a, which loses less precision than the normal equations.
  double aa = 0, ab = 0, bb = 0, a1 = 0, b1 = 0;
  auto const for_each_row = [&](auto const& f) {
    for (auto const& s : samples) f(1 / s.seconds, s.bytes / s.seconds);
  };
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
  scape::detail::expect(aa > 0 && across > 1e-20 * bb, "fit_link",
                        "the samples cannot tell latency from bandwidth; give at least two sizes");
  double const inverse_bandwidth = across1 / across;
  double const latency = (a1 - ab * inverse_bandwidth) / aa;
  if (inverse_bandwidth < 0) return {a1 / aa, 0};
  if (latency < 0) return {0, b1 / bb};
  return {latency, inverse_bandwidth};
}

//! Collective. Times all-to-alls and all-gathers with these bytes per rank, and fits a link to
//! their medians. Each call starts after a barrier and counts with the slowest rank's time, so all
//! ranks get the same result. With a single rank, both numbers are 0.
template <scape::communicator C>
[[nodiscard]] link_cost calibrate(C& comm, std::vector<std::size_t> blocks,
                                  std::size_t repetitions) {
  if (comm.size() == 1) return {};
  scape::host_context const ctx{};
  std::vector<exchange_sample> samples;
  auto const measure = [&](std::size_t bytes, auto const& exchange) {
    std::vector<double> slowest(repetitions);
    for (auto& seconds : slowest) {
      static_cast<void>(scape::gather(ctx, comm, 0));
      scape::detail::stopwatch watch;
      exchange();
      seconds = std::ranges::max(scape::gather(ctx, comm, 1e-3 * watch.lap()));
    }
    std::ranges::sort(slowest);
    samples.push_back(
        {static_cast<double>(bytes) * (comm.size() - 1), std::max(slowest[repetitions / 2], 1e-9)});
  };
  // Measure the largest size first, to use up the burst allowance of a rate-limited link.
  std::ranges::sort(blocks, std::greater<>());
  std::vector<std::int64_t> counts(static_cast<std::size_t>(comm.size()));
  std::vector<std::byte> const sent(blocks.at(0) * counts.size());
  std::vector<std::byte> received(sent.size());
  for (auto const bytes : blocks) {
    auto const send = std::span(sent).first(bytes * counts.size());
    auto const recv = std::span(received).first(send.size());
    std::ranges::fill(counts, static_cast<std::int64_t>(bytes));
    measure(bytes, [&] { comm.exchange(ctx, send, counts, recv, counts).wait(ctx); });
    measure(bytes, [&] { comm.all_gather(ctx, send.first(bytes), recv, counts).wait(ctx); });
  }
  return fit_link(samples);
}

}  // namespace scaling
