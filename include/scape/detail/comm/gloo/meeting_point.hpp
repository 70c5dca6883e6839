// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Turns rank 0's "host:port" into a socket that listens there, or one that is connected to it.

#include <netdb.h>
#include <netinet/in.h>
#include <poll.h>
#include <sys/socket.h>

#include <algorithm>
#include <cerrno>
#include <charconv>
#include <chrono>
#include <cstring>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include <scape/detail/comm/gloo/timed_socket.hpp>
#include <scape/detail/comm/link/addresses.hpp>
#include <scape/error.hpp>

namespace scape::detail {

//! A job without a secret uses only loopback addresses. listen() and dial() throw argument_error if
//! the host has none.
class meeting_point {
 public:
  using clock = timed_socket::clock;

  //! Throws argument_error unless `address` is "host:port".
  meeting_point(caller who, std::string address, bool has_secret)
      : who_(who), address_(std::move(address)), has_secret_(has_secret) {
    auto const colon = address_.rfind(':');
    expect(colon != std::string::npos && colon > 0 && address_.find('/') == std::string::npos, who_,
           concat({"the address is '", address_, "', expected host:port"}));
    host_ = address_.substr(0, colon);
    if (host_.starts_with('[') && host_.ends_with(']')) host_ = host_.substr(1, host_.size() - 2);
    port_ = address_.substr(colon + 1);
    int port = 0;
    auto const* const end = port_.data() + port_.size();
    expect(std::from_chars(port_.data(), end, port).ptr == end && port > 0 && port < 65536, who_,
           concat({"the port of '", address_, "' is not a number from 1 to 65535"}));
  }

  [[nodiscard]] std::string const& address() const noexcept { return address_; }
  //! Returns why the last dial() has failed.
  [[nodiscard]] std::string const& failure() const noexcept { return failure_; }

  //! Throws argument_error if this machine cannot listen there.
  [[nodiscard]] timed_socket listen() {
    auto places = usable_addresses();
    // Debian resolves a machine's own name to 127.0.1.1. The address under which other machines
    // know that name is then unknown here.
    if (has_secret_ && who_.size > 1 && is_machine_name(host_) && !places.empty() &&
        is_loopback(endpoint::of(places[0]).host)) {
      places = resolve("::");
      for (auto const& each : resolve("0.0.0.0")) places.push_back(each);
    }
    auto socket = first_of(places, [](timed_socket const& s, sockaddr_storage const& place) {
      int const off = 0;
      setsockopt(s.get(), IPPROTO_IPV6, IPV6_V6ONLY, &off, sizeof(off));
      return bind(s.get(), reinterpret_cast<sockaddr const*>(&place), sizeof(place)) == 0 &&
             ::listen(s.get(), SOMAXCONN) == 0;
    });
    expect(socket.is_open(), who_,
           concat({"rank 0 cannot listen at ", address_, ": ", failure_,
                   "; start one rank 0, with a free port and an address of its machine that all ",
                   "ranks can reach"}));
    return socket;
  }

  //! Tries each of the host's addresses once. Returns a closed socket if none answers.
  [[nodiscard]] timed_socket dial(clock::time_point until) {
    return first_of(usable_addresses(), [&](timed_socket const& s, sockaddr_storage const& place) {
      if (connect(s.get(), reinterpret_cast<sockaddr const*>(&place), sizeof(place)) != 0 &&
          errno != EINPROGRESS)
        return false;
      int code = ETIMEDOUT;
      socklen_t length = sizeof(code);
      if (s.await(POLLOUT, std::min(until, clock::now() + attempt_timeout)))
        getsockopt(s.get(), SOL_SOCKET, SO_ERROR, &code, &length);
      // Without a listener, a socket that is given the wanted port connects to itself.
      if (code == 0 && endpoint::of(s.get()).text() == endpoint::of(place).text())
        code = ECONNREFUSED;
      errno = code;
      return code == 0;
    });
  }

 private:
  static constexpr std::chrono::seconds attempt_timeout{5};

  [[nodiscard]] std::vector<sockaddr_storage> resolve(std::string const& host) {
    addrinfo hints = {}, *first = nullptr;
    hints.ai_socktype = SOCK_STREAM;
    if (int const code = getaddrinfo(host.c_str(), port_.c_str(), &hints, &first); code != 0) {
      failure_ = gai_strerror(code);
      return {};
    }
    std::unique_ptr<addrinfo, void (*)(addrinfo*)> const list(first, freeaddrinfo);
    std::vector<sockaddr_storage> places;
    for (auto const* each = first; each != nullptr; each = each->ai_next)
      std::memcpy(&places.emplace_back(), each->ai_addr, each->ai_addrlen);
    return places;
  }
  [[nodiscard]] std::vector<sockaddr_storage> usable_addresses() {
    auto places = resolve(host_);
    for (auto const& each : places) {
      auto const host = endpoint::of(each).host;
      expect(host != "0.0.0.0" && host != "::", who_,
             concat({"the other ranks cannot connect to ", host, "; name one address of rank 0"}));
    }
    if (has_secret_ || who_.size == 1 || places.empty()) return places;
    std::erase_if(places, [](auto const& each) { return !is_loopback(endpoint::of(each).host); });
    expect(!places.empty(), who_,
           concat({address_, " is not on loopback, so the job needs a secret; set SCAPE_SECRET ",
                   "to the same value on all ranks, such as the output of: openssl rand -hex 32"}));
    return places;
  }
  //! Returns a new socket for which use(socket, place) has succeeded, or else a closed one.
  template <class Use>
  timed_socket first_of(std::vector<sockaddr_storage> const& places, Use const& use) {
    for (auto const& place : places) {
      timed_socket result(socket(place.ss_family, SOCK_STREAM | timed_socket::flags, 0));
      int const on = 1;
      if (result.is_open() &&
          setsockopt(result.get(), SOL_SOCKET, SO_REUSEADDR, &on, sizeof(on)) == 0 &&
          use(result, place))
        return result;
      failure_ = errno_text();
      if (is_machine_name(host_)) failure_ += " at " + endpoint::of(place).host;
    }
    return timed_socket();
  }

  caller who_;
  std::string address_, host_, port_, failure_;
  bool has_secret_;
};

}  // namespace scape::detail
