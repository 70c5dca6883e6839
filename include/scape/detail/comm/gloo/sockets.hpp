// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Finds the sockets that Gloo has opened, and tunes them for a long link. It needs Linux, and
//! changes no setting of the system.

#include <netdb.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <sys/socket.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <charconv>
#include <chrono>
#include <csignal>
#include <cstdint>
#include <cstdlib>
#include <cstring>
#include <filesystem>
#include <map>
#include <string>
#include <string_view>
#include <system_error>
#include <thread>
#include <utility>

#include <scape/detail/base/warning.hpp>
#include <scape/error.hpp>

namespace scape::detail {

//! A link with a shorter round trip is within a data centre, where one connection fills it.
inline constexpr std::chrono::microseconds long_round_trip{1000};

//! An IP address and a port, as numbers in text.
struct endpoint {
  std::string host, port;

  //! Returns empty strings for anything but an IP address.
  [[nodiscard]] static endpoint of(sockaddr_storage const& address) {
    std::array<char, NI_MAXHOST> host = {};
    std::array<char, NI_MAXSERV> port = {};
    if (address.ss_family == AF_INET || address.ss_family == AF_INET6) {
      getnameinfo(reinterpret_cast<sockaddr const*>(&address), sizeof(address), host.data(),
                  host.size(), port.data(), port.size(), NI_NUMERICHOST | NI_NUMERICSERV);
    }
    return {host.data(), port.data()};
  }
  //! Returns the local end of a socket.
  [[nodiscard]] static endpoint of(int socket) {
    sockaddr_storage address = {};
    socklen_t length = sizeof(address);
    getsockname(socket, reinterpret_cast<sockaddr*>(&address), &length);
    return of(address);
  }
  [[nodiscard]] std::string text() const { return host + ':' + port; }
};

//! Returns this process's connected TCP sockets by their local end.
[[nodiscard]] inline std::multimap<std::string, int> connected_sockets() {
  std::multimap<std::string, int> found;
  std::error_code ignored;
  for (auto const& entry : std::filesystem::directory_iterator("/proc/self/fd", ignored)) {
    auto const name = entry.path().filename().string();
    int socket = -1;
    std::from_chars(name.data(), name.data() + name.size(), socket);
    tcp_info info = {};
    socklen_t length = sizeof(info);
    if (getsockopt(socket, IPPROTO_TCP, TCP_INFO, &info, &length) == 0 &&
        info.tcpi_state == TCP_ESTABLISHED)
      found.emplace(endpoint::of(socket).text(), socket);
  }
  return found;
}

//! Returns the round trip that TCP has measured, which for a new connection is its handshake's.
[[nodiscard]] inline std::chrono::microseconds round_trip_of(int socket) noexcept {
  tcp_info info = {};
  socklen_t length = sizeof(info);
  getsockopt(socket, IPPROTO_TCP, TCP_INFO, &info, &length);
  return std::chrono::microseconds(info.tcpi_rtt);
}

//! Returns the shortest round trip at which a connection should use BBR. Throws argument_error if
//! the environment variable SCAPE_BBR is invalid.
[[nodiscard]] inline std::chrono::microseconds bbr_from(caller who) {
  auto const* const given = std::getenv("SCAPE_BBR");
  std::string_view const value = given == nullptr || *given == 0 ? "auto" : given;
  if (value == "auto") return long_round_trip;
  expect(value == "0" || value == "1", who,
         concat({"the environment variable SCAPE_BBR is '", value, "', expected 0, 1 or auto"}));
  return value == "1" ? std::chrono::microseconds::zero() : std::chrono::microseconds::max();
}

//! Enables TCP keepalive, so that firewalls do not drop an idle connection. Unanswered probes close
//! it no sooner than after `timeout` or an hour, whichever is shorter.
inline void keep_alive(int socket, std::chrono::milliseconds timeout) noexcept {
  int const on = 1, probes = 127;  // Linux allows no more probes.
  auto const seconds = static_cast<int>(std::clamp<std::int64_t>(
      std::chrono::ceil<std::chrono::seconds>(timeout / probes).count(), 2, 30));
  setsockopt(socket, IPPROTO_TCP, TCP_KEEPCNT, &probes, sizeof(probes));
  setsockopt(socket, IPPROTO_TCP, TCP_KEEPIDLE, &seconds, sizeof(seconds));
  setsockopt(socket, IPPROTO_TCP, TCP_KEEPINTVL, &seconds, sizeof(seconds));
  setsockopt(socket, SOL_SOCKET, SO_KEEPALIVE, &on, sizeof(on));
}

//! Switches a socket to BBR, and warns once per process if the system refuses.
inline void use_bbr(caller who, int socket) {
  static std::atomic<bool> has_warned = false;
  constexpr std::string_view bbr = "bbr";
  if (setsockopt(socket, IPPROTO_TCP, TCP_CONGESTION, bbr.data(), bbr.size()) == 0) return;
  if (has_warned.exchange(true)) return;
  warn(who, concat({"this host does not allow BBR on a link with a round trip of ",
                    round_trip_of(socket).count() / 1000,
                    " ms. A little packet loss can then make steps ten times as long. As root, "
                    "run: sysctl -w net.ipv4.tcp_congestion_control=bbr. SCAPE_BBR=0 accepts the "
                    "host's choice"}));
}

//! Starts a thread on which SIGPIPE is blocked, as it is on the threads that this one starts. Gloo
//! writes to its sockets with writev(), so a lost peer would otherwise end the process.
template <class F>
[[nodiscard]] std::thread thread_for_sockets(F work) try {
  return std::thread([work = std::move(work)] {
    sigset_t pipe;
    sigemptyset(&pipe);
    sigaddset(&pipe, SIGPIPE);
    pthread_sigmask(SIG_BLOCK, &pipe, nullptr);
    work();
  });
} catch (std::system_error const& e) {
  throw resource_error("gloo_communicator", concat({"a thread cannot be started: ", e.what()}));
}

}  // namespace scape::detail
