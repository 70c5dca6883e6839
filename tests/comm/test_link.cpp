// SPDX-License-Identifier: Apache-2.0
// The rules for TCP links, which the Gloo communicator and the PyTorch package share.
#include <doctest/doctest.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <cstdint>
#include <cstdlib>
#include <string>
#include <vector>

#include <scape/detail/comm/link/addresses.hpp>
#include <scape/detail/comm/link/tcp.hpp>
#include <scape/detail/comm/link/trial.hpp>

namespace scape::testing::links {
namespace {

using namespace std::chrono_literals;
using detail::link_plan;
using detail::link_trial;

TEST_CASE("a trial keeps as many connections as the link needs") {
  struct link {
    int peers;
    double bits_per_second, round_trip, window;
    int expected, most_tried;
  };
  std::vector<link> const links = {
      {1, 1e10, 0.1, 3e6, 27, 27},     // The exchanges become short before the link is full.
      {1, 1e9, 0.2, 3e6, 9, 27},       // 27 gain nothing over 9.
      {1, 1e9, 0.1, 3e6, 9, 9},        // 9 fill the link, so 27 get no trial.
      {1, 1e8, 0.1, 3e6, 1, 3},        // One fills the link.
      {1, 1e10, 0.1, 1e8, 1, 1},       // The hosts are tuned.
      {1, 2.5e10, 1e-4, 62500, 9, 9},  // A data centre limits each flow to 5 Gbit/s.
      {1, 2.5e10, 0, 3e6, 1, 3},       // Another does not.
      {3, 1e10, 0.1, 3e6, 9, 9},       // Three peers share the connections.
      {3, 1e9, 0.1, 6e4, 21, 21},      // Packets are lost, without BBR.
  };
  for (auto const& each : links) {
    int open = 1, most_tried = 1;
    double clock = 0;
    auto const time = [&](std::int64_t bytes) {
      auto const limit = open * each.peers * each.window / std::max(each.round_trip, 1e-4);
      auto const rate = std::min(each.bits_per_second / 8, limit);
      auto const seconds = each.round_trip / 2 + static_cast<double>(bytes) / rate;
      clock += seconds;
      return seconds;
    };
    auto const use = [&](link_plan const& plan) {
      most_tried = std::max(most_tried, plan.connections);
      return open = plan.connections;
    };
    link_trial const trial{each.round_trip, 600, each.peers};
    CHECK(trial.measure(1, time, use).connections == each.expected);
    CHECK(open == each.expected);
    CHECK(most_tried == each.most_tried);
    CHECK(clock < std::max(35 * each.round_trip, 1.0));
  }
}

TEST_CASE("a warm-up ends at the longest exchange, on a full link, or when its time is over") {
  auto const sizes = [](double seconds, double timeout) {
    std::vector<std::int64_t> found;
    auto const time = [&](std::int64_t bytes) {
      found.push_back(bytes >> 16);
      return seconds;
    };
    CHECK(link_trial{0.05, timeout, 1, 1 << 19}.warm_up(time) > 0);
    return found;
  };
  CHECK(sizes(0, 600) == std::vector<std::int64_t>{1, 4, 8});
  CHECK(sizes(0.5, 600).size() == 1);
  CHECK(sizes(0.1, 0.5).size() == 1);
}

TEST_CASE("a plan serves a similar link with another number of peers") {
  link_plan const plan{.connections = 27, .bytes = 1000, .peers = 2, .round_trip = 0.1};
  CHECK(link_trial{0.15, 600, 5, 1000}.suits(plan));
  CHECK(link_trial{0.15, 600, 5, 1000}.adapted(plan).connections == 11);
  CHECK(!link_trial{0.25, 600, 5, 1000}.suits(plan));
  CHECK(!link_trial{0.1, 600, 5, 1001}.suits(plan));
  CHECK(!link_trial{0, 600, 1, 0}.suits({}));
}

TEST_CASE("a socket's probes outlast the timeout, and it gets BBR as SCAPE_BBR says") {
  int const end = socket(AF_INET, SOCK_STREAM, 0);
  auto const option = [&](int name) {
    int value = 0;
    socklen_t length = sizeof(value);
    getsockopt(end, IPPROTO_TCP, name, &value, &length);
    return value;
  };
  REQUIRE(setsockopt(end, IPPROTO_TCP, TCP_CONGESTION, "reno", 4) == 0);
  for (auto const timeout : {1s, 600s, 3600s}) {
    CHECK(detail::tune_socket(end, timeout, detail::long_round_trip));
    CHECK(std::max(option(TCP_KEEPIDLE), option(TCP_KEEPINTVL)) <= 30);
    CHECK(option(TCP_KEEPINTVL) * option(TCP_KEEPCNT) >= timeout.count());
  }
  CHECK(detail::tcp_state_of(end).keeps_alive);
  CHECK(detail::tcp_state_of(end).congestion == "reno");
  setenv("SCAPE_BBR", "0", 1);
  CHECK(detail::bbr_from("test") > 1h);
  setenv("SCAPE_BBR", "1", 1);
  bool const is_allowed = detail::tune_socket(end, 1s, detail::bbr_from("test"));
  CHECK(detail::tcp_state_of(end).congestion == (is_allowed ? "bbr" : "reno"));
  unsetenv("SCAPE_BBR");
  CHECK(detail::bbr_from("test") == 1ms);
  close(end);
}

TEST_CASE("only a long link with a public end needs a trusted network") {
  for (std::string const host :
       {"127.0.0.1", "127.0.1.1", "::1", "10.0.0.0", "10.255.255.255", "172.16.0.0",
        "172.31.255.255", "192.168.0.0", "192.168.255.255", "100.64.0.0", "100.127.255.255",
        "169.254.0.1", "fe80::1%eth0", "febf::1", "fc00::1", "fdff::1", "::ffff:10.0.0.1"}) {
    CAPTURE(host);
    CHECK(detail::link_refusal(host, host, 1s, false).empty());
  }
  for (std::string const host :
       {"9.255.255.255", "11.0.0.0", "126.255.255.255", "128.0.0.0", "172.15.255.255", "172.32.0.0",
        "192.167.255.255", "192.169.0.0", "100.63.255.255", "100.128.0.0", "169.253.255.255",
        "169.255.0.0", "2001:db8::1", "fbff::1", "fe00::1", "fec0::1", "::ffff:203.0.113.1",
        "no address"}) {
    CAPTURE(host);
    CHECK(detail::link_refusal(host, "10.0.0.2", 5ms, false).contains(host));
    CHECK(detail::link_refusal("10.0.0.2", host, 5ms, false).contains(host));
    CHECK(detail::link_refusal(host, host, 4999us, false).empty());
    CHECK(detail::link_refusal(host, host, 1s, true).empty());
  }
  sockaddr_storage mapped = {};
  auto& six = reinterpret_cast<sockaddr_in6&>(mapped);
  six.sin6_family = AF_INET6;
  inet_pton(AF_INET6, "::ffff:10.0.0.1", &six.sin6_addr);
  CHECK(detail::endpoint::of(mapped).host == "10.0.0.1");
}

TEST_CASE("only a machine's name can make rank 0 listen on more than loopback") {
  for (auto const* const name : {"localhost", "localhost.localdomain", "ip6-localhost",
                                 "ip6-loopback", "127.0.1.1", "127.1", "::1"})
    CHECK(!detail::is_machine_name(name));
  CHECK(detail::is_machine_name("node0"));
}

}  // namespace
}  // namespace scape::testing::links
