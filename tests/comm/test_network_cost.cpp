// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>

#include <cmath>
#include <cstdint>
#include <vector>

#include <scape/comm/self.hpp>
#include <scape/comm/threads.hpp>

#include "../bench/scaling/calibration.hpp"
#include "../bench/scaling/network_cost.hpp"
#include "support/raises.hpp"
#include "support/rank_data.hpp"

using scaling::exchange_rounds;
using scaling::exchange_sample;
using scaling::fit_link;
using scaling::link_cost;
using scaling::network_cost;
using scaling::route;
using scape::testing::at;
using scape::testing::rejects;
using scape::testing::uniform;

namespace {

constexpr auto all_routes = {route::ring, route::direct, route::tree};

//! Messages of 16 bytes to 16 MiB, at the exact time.
std::vector<exchange_sample> samples_of(link_cost const& link) {
  std::vector<exchange_sample> samples;
  for (double bytes = 16; bytes <= 1 << 24; bytes *= 2)
    samples.push_back({bytes, network_cost{.link = link}.exchange(2, bytes)});
  return samples;
}

}  // namespace

TEST_CASE("rounds of an exchange") {
  for (auto const& [ranks, rounds] :
       {std::pair(1, 0), {2, 1}, {3, 2}, {8, 4}, {9, 4}, {10240, 201}}) {
    CHECK(exchange_rounds(route::grid, ranks) == rounds);
  }
  CHECK(exchange_rounds(route::ring, 1) == 0);
  CHECK(exchange_rounds(route::direct, 1) == 0);
  CHECK(exchange_rounds(route::tree, 1) == 0);
  CHECK(exchange_rounds(route::ring, 8) == 7);
  CHECK(exchange_rounds(route::direct, 8) == 1);
  CHECK(exchange_rounds(route::tree, 2) == 1);
  CHECK(exchange_rounds(route::tree, 3) == 2);
  CHECK(exchange_rounds(route::tree, 8) == 3);
  CHECK(exchange_rounds(route::tree, 9) == 4);
  CHECK(exchange_rounds(route::tree, 10240) == 14);
}

TEST_CASE("one level: rounds of latency and the bytes once") {
  // Powers of two, so that the sums are exact: 2^-10 s a message, 2^-20 s a byte.
  network_cost network{.link = {0x1p-10, 0x1p-20}};
  CHECK(network.exchange(5, 1024) == 4 * 0x1p-10 + 0x1p-10);
  CHECK(network.exchange(5, 0) == 4 * 0x1p-10);
  CHECK(network.exchange(1, 0) == 0);
  network.way = route::direct;
  CHECK(network.exchange(5, 1024) == 0x1p-10 + 0x1p-10);
  network.way = route::tree;
  CHECK(network.exchange(5, 1024) == 3 * 0x1p-10 + 0x1p-10);
}

TEST_CASE("two levels: most bytes inside the node, blocks of a node's ranks between them") {
  // 4 nodes of 3: of the 11 blocks a rank receives, 8 come from inside its node (2 ranks, for 4
  // nodes) and 3 from the others.
  network_cost network{
      .link = {0x1p-10, 0x1p-20}, .ranks_per_node = 3, .inside = {0x1p-15, 0x1p-30}};
  CHECK(network.exchange(12, 11264) ==
        (2 * 0x1p-15 + 8192 * 0x1p-30) + (3 * 0x1p-10 + 3072 * 0x1p-20));
  // A single node, full or not, has no other link.
  CHECK(network.exchange(3, 1024) == 2 * 0x1p-15 + 1024 * 0x1p-30);
  CHECK(network.exchange(2, 1024) == 0x1p-15 + 1024 * 0x1p-30);
  network.way = route::direct;
  CHECK(network.exchange(12, 11264) == (0x1p-15 + 8192 * 0x1p-30) + (0x1p-10 + 3072 * 0x1p-20));
}

TEST_CASE("two levels with equal links and one round each cost the bytes of one level") {
  link_cost const free_messages{0, 0x1p-20};
  network_cost const one{.link = free_messages};
  network_cost const two{.link = free_messages, .ranks_per_node = 4, .inside = free_messages};
  CHECK(two.exchange(12, 11264) == one.exchange(12, 11264));
}

TEST_CASE("more ranks never take less time for as many bytes each") {
  for (auto const way : all_routes) {
    network_cost const network{.link = {1e-5, 1e-10}, .way = way};
    for (int ranks = 2; ranks < 300; ++ranks) {
      CHECK(network.exchange(ranks, 1e6) <= network.exchange(ranks + 1, 1e6));
    }
  }
}

TEST_CASE("ranks that do not fill their nodes are refused") {
  network_cost const network{.ranks_per_node = 8};
  CHECK(rejects([&] { (void)network.exchange(12, 1); },
                {"network_cost", "12 ranks", "nodes of 8", "multiple"}));
  CHECK(rejects([&] { (void)network.exchange(0, 1); }, {"0 ranks"}));
  for (int const none : {0, -1}) {
    network_cost const nodeless{.ranks_per_node = none};
    CHECK(rejects([&] { (void)nodeless.exchange(4, 1); }, {"do not fill nodes"}));
  }
}

TEST_CASE("the fit finds the link behind exact times") {
  for (link_cost const link : {link_cost{2e-6, 2e-11}, {1e-3, 1e-12}, {1e-9, 1e-6}}) {
    auto const found = fit_link(samples_of(link));
    CHECK(std::abs(found.latency / link.latency - 1) < 1e-9);
    CHECK(std::abs(found.inverse_bandwidth / link.inverse_bandwidth - 1) < 1e-9);
  }
  auto const no_latency = fit_link(samples_of({0, 1e-9}));
  CHECK(no_latency.latency <= 1e-22);  // some roundings of the shortest time, 1.6e-8 s
  CHECK(no_latency.inverse_bandwidth == doctest::Approx(1e-9));
  auto const no_bytes = fit_link(samples_of({1e-5, 0}));
  CHECK(no_bytes.latency == doctest::Approx(1e-5));
  CHECK(no_bytes.inverse_bandwidth <= 1e-24);
}

// Times are off by at most a share e, so the true link leaves relative errors of at most e / (1 -
// e) in the N equations. The fit differs from it by the projection of these errors, so with rows
// scaled to the true link, |A x| <= sqrt(N) e / (1 - e) for the relative errors x of the two
// numbers, and |x| is at most that by the smallest singular value of A.
TEST_CASE("the fit is as near as the noise allows") {
  link_cost const link{2e-6, 2e-11};
  for (double const e : {0.01, 0.1, 0.3}) {
    for (std::uint64_t seed = 0; seed < 20; ++seed) {
      auto samples = samples_of(link);
      double aa = 0, ab = 0, bb = 0;
      for (std::size_t i = 0; i < samples.size(); ++i) {
        auto& s = samples[i];
        s.seconds *= 1 + e * (2 * uniform(seed, 0, 0, static_cast<std::int64_t>(i)) - 1);
        auto const a = link.latency / s.seconds;
        auto const b = s.bytes * link.inverse_bandwidth / s.seconds;
        aa += a * a;
        ab += a * b;
        bb += b * b;
      }
      auto const smallest = std::sqrt((aa + bb) / 2 - std::hypot((aa - bb) / 2, ab));
      auto const bound = std::sqrt(static_cast<double>(samples.size())) * e / (1 - e) / smallest;
      auto const found = fit_link(samples);
      CAPTURE(e);
      CAPTURE(seed);
      CHECK(std::hypot(found.latency / link.latency - 1,
                       found.inverse_bandwidth / link.inverse_bandwidth - 1) <= bound);
    }
  }
}

TEST_CASE("neither number becomes negative") {
  // Time grows faster than the bytes: alone, they explain it best.
  std::vector<exchange_sample> const steep{{1000, 1e-3}, {2000, 4e-3}};
  auto const bandwidth = fit_link(steep);
  CHECK(bandwidth.latency == 0);
  // x minimises (1000 x / 1e-3 - 1)^2 + (2000 x / 4e-3 - 1)^2: x = (1e6 + 5e5) / (1e12 + 2.5e11).
  CHECK(bandwidth.inverse_bandwidth == doctest::Approx(1.2e-6));
  // Time falls with the bytes: only messages are left.
  std::vector<exchange_sample> const falling{{1000, 4e-3}, {2000, 1e-3}};
  auto const latency = fit_link(falling);
  CHECK(latency.inverse_bandwidth == 0);
  CHECK(latency.latency == doctest::Approx((250.0 + 1000.0) / (62500.0 + 1e6)));
}

TEST_CASE("samples that a fit cannot use are refused") {
  using samples = std::vector<exchange_sample>;
  auto const refused = [](samples const& s, std::initializer_list<std::string_view> parts) {
    return rejects([&] { (void)fit_link(s); }, parts);
  };
  CHECK(refused({}, {"fit_link", "at least two sizes"}));
  CHECK(refused({{100, 1}}, {"at least two sizes"}));
  CHECK(refused({{100, 1}, {100, 1.1}}, {"at least two sizes"}));
  CHECK(refused({{0, 1}, {0, 3}}, {"at least two sizes"}));
  CHECK(refused({{0, 1e170}, {1e170, 1e170}}, {"cannot tell"}));
}

TEST_CASE("a calibration gives every rank the same positive figures") {
  for (int const ranks : {2, 3}) {
    std::vector<link_cost> links(at(ranks));
    scape::run_threads(ranks, [&](scape::thread_communicator& comm) {
      links[at(comm.rank())] = scaling::calibrate(comm, {1 << 10, 1 << 14, 1 << 18, 1 << 22}, 5);
    });
    CHECK(links[0].latency + links[0].inverse_bandwidth > 0);
    for (auto const& link : links) {
      CHECK(link.latency == links[0].latency);
      CHECK(link.inverse_bandwidth == links[0].inverse_bandwidth);
    }
  }
}

TEST_CASE("a lone rank has no link") {
  scape::self_communicator comm;
  auto const link = scaling::calibrate(comm, {64, 128}, 1);
  CHECK(link.latency == 0);
  CHECK(link.inverse_bandwidth == 0);
}
