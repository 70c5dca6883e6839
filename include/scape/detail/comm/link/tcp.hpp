// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Reads a TCP socket's state, and tunes it for a long link. It needs Linux, and changes no setting
//! of the system.

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

#include <algorithm>
#include <array>
#include <chrono>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <string>
#include <string_view>

#include <scape/detail/base/environment.hpp>
#include <scape/error.hpp>

namespace scape::detail {

//! A link with a shorter round trip is within a data centre, where TCP's defaults suffice.
inline constexpr std::chrono::microseconds long_round_trip{1000};

//! Returns the shortest round trip at which a connection should use BBR. Throws argument_error if
//! the environment variable SCAPE_BBR is invalid.
[[nodiscard]] inline std::chrono::microseconds bbr_from(caller who) {
  auto const value = environment_variable("SCAPE_BBR");
  if (value.empty() || value == "auto") return long_round_trip;
  expect(value == "0" || value == "1", who,
         concat({"the environment variable SCAPE_BBR is '", value, "', expected 0, 1 or auto"}));
  return value == "1" ? std::chrono::microseconds::zero() : std::chrono::microseconds::max();
}

//! Values that the system does not tell are empty or 0.
struct tcp_state {
  std::string congestion;                  //!< The name of the congestion control.
  bool keeps_alive = false;                //!< Whether it sends keepalive probes.
  std::chrono::microseconds round_trip{};  //!< The shortest one of the last few minutes.
  std::uint64_t written = 0;               //!< The bytes that the process has written.
  std::uint64_t resent = 0;                //!< The bytes that TCP has sent again.
};

[[nodiscard]] inline tcp_state tcp_state_of(int socket) {
  auto const read = [&](int level, int option, auto& value) {
    socklen_t length = sizeof(value);
    getsockopt(socket, level, option, &value, &length);
  };
  // This is the kernel's tcp_info. The C library's ends before these fields.
  struct {
    std::array<std::uint32_t, 36> words = {};
    std::uint32_t notsent_bytes = 0, min_rtt = ~0U;
    std::array<std::uint64_t, 6> unused = {};
    std::uint64_t bytes_sent = 0, bytes_retrans = 0;
  } info;
  std::array<char, 17> name = {};
  int probes = 0;
  read(IPPROTO_TCP, TCP_INFO, info);
  read(IPPROTO_TCP, TCP_CONGESTION, name);
  read(SOL_SOCKET, SO_KEEPALIVE, probes);
  auto const smoothed = info.words[offsetof(tcp_info, tcpi_rtt) / 4];
  return {name.data(), probes != 0, std::chrono::microseconds(std::min(smoothed, info.min_rtt)),
          info.bytes_sent - info.bytes_retrans + info.notsent_bytes, info.bytes_retrans};
}

//! Enables TCP keepalive, so that firewalls do not drop an idle connection. Unanswered probes close
//! it no sooner than after `timeout` or an hour, whichever is shorter.
inline void keep_alive(int socket, std::chrono::duration<double> timeout) noexcept {
  int const on = 1, probes = 127;  // Linux allows no more probes.
  auto const seconds = static_cast<int>(std::clamp(std::ceil(timeout.count() / probes), 2.0, 30.0));
  setsockopt(socket, IPPROTO_TCP, TCP_KEEPCNT, &probes, sizeof(probes));
  setsockopt(socket, IPPROTO_TCP, TCP_KEEPIDLE, &seconds, sizeof(seconds));
  setsockopt(socket, IPPROTO_TCP, TCP_KEEPINTVL, &seconds, sizeof(seconds));
  setsockopt(socket, SOL_SOCKET, SO_KEEPALIVE, &on, sizeof(on));
}

//! Enables keepalive on a connected socket, and BBR if its round trip is at least `for_bbr`. Any
//! version of BBR that it has already stays. Returns false if the system has refused BBR.
[[nodiscard]] inline bool tune_socket(int socket, std::chrono::duration<double> timeout,
                                      std::chrono::microseconds for_bbr) {
  constexpr std::string_view bbr = "bbr";
  keep_alive(socket, timeout);
  auto const state = tcp_state_of(socket);
  return state.round_trip < for_bbr || state.congestion.empty() ||
         state.congestion.starts_with(bbr) ||
         setsockopt(socket, IPPROTO_TCP, TCP_CONGESTION, bbr.data(), bbr.size()) == 0;
}

}  // namespace scape::detail
