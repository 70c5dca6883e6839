// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! IP addresses, and which of them unencrypted weights may travel to.

#include <arpa/inet.h>
#include <netdb.h>
#include <netinet/in.h>
#include <sys/socket.h>

#include <array>
#include <chrono>
#include <cstdint>
#include <string>
#include <string_view>

#include <scape/detail/base/environment.hpp>
#include <scape/error.hpp>

namespace scape::detail {

//! An IP address and a port, as numbers in text.
struct endpoint {
  std::string host, port;

  //! Returns empty strings for anything but an IP address. An IPv4 address on an IPv6 socket loses
  //! its prefix.
  [[nodiscard]] static endpoint of(sockaddr_storage const& address) {
    std::array<char, NI_MAXHOST> host = {};
    std::array<char, NI_MAXSERV> port = {};
    if (address.ss_family == AF_INET || address.ss_family == AF_INET6) {
      getnameinfo(reinterpret_cast<sockaddr const*>(&address), sizeof(address), host.data(),
                  host.size(), port.data(), port.size(), NI_NUMERICHOST | NI_NUMERICSERV);
    }
    std::string_view text = host.data();
    if (text.find('.') != std::string_view::npos && text.starts_with("::ffff:"))
      text.remove_prefix(text.rfind(':') + 1);
    return {std::string(text), port.data()};
  }
  //! Returns the local end of a socket.
  [[nodiscard]] static endpoint of(int socket) { return from(getsockname, socket); }
  [[nodiscard]] static endpoint peer_of(int socket) { return from(getpeername, socket); }

  [[nodiscard]] std::string text() const {
    return (host.find(':') == std::string::npos ? host : '[' + host + ']') + ':' + port;
  }

 private:
  template <class Query>
  static endpoint from(Query const& query, int socket) {
    sockaddr_storage address = {};
    socklen_t length = sizeof(address);
    query(socket, reinterpret_cast<sockaddr*>(&address), &length);
    return of(address);
  }
};

enum class address_scope { loopback, private_network, internet };

//! Private networks are those of RFC 1918, the shared range 100.64/10, and the link-local and
//! unique-local ranges. Whatever is no IP address counts as the internet.
[[nodiscard]] inline address_scope scope_of(std::string const& host) {
  auto const bare = host.substr(0, host.find('%'));  // An IPv6 address may name its interface.
  constexpr std::string_view mapped = "::ffff:";  // An IPv6 socket puts it before IPv4 addresses.
  in6_addr six = {};
  in_addr four = {};
  if (inet_pton(AF_INET, bare.c_str() + (bare.starts_with(mapped) ? mapped.size() : 0), &four) ==
      1) {
    auto const is_in = [&](std::uint32_t first, std::uint32_t second, int prefix) {
      return (ntohl(four.s_addr) ^ (first << 24 | second << 16)) >> (32 - prefix) == 0;
    };
    if (is_in(127, 0, 8)) return address_scope::loopback;
    if (is_in(10, 0, 8) || is_in(172, 16, 12) || is_in(192, 168, 16) || is_in(100, 64, 10) ||
        is_in(169, 254, 16))
      return address_scope::private_network;
  } else if (inet_pton(AF_INET6, bare.c_str(), &six) == 1) {
    if (IN6_IS_ADDR_LOOPBACK(&six)) return address_scope::loopback;
    if (IN6_IS_ADDR_LINKLOCAL(&six) || (six.s6_addr[0] & 0xfe) == 0xfc)
      return address_scope::private_network;
  }
  return address_scope::internet;
}

[[nodiscard]] inline bool is_loopback(std::string const& host) {
  return scope_of(host) == address_scope::loopback;
}

//! Reads the environment variable SCAPE_TRUSTED_NETWORK. Throws argument_error if it is invalid.
[[nodiscard]] inline bool is_network_trusted(caller who) {
  auto const value = environment_variable("SCAPE_TRUSTED_NETWORK");
  expect(
      value.empty() || value == "0" || value == "1", who,
      concat({"the environment variable SCAPE_TRUSTED_NETWORK is '", value, "', expected 0 or 1"}));
  return value == "1";
}

//! Says why no state may cross the link between two addresses, or returns an empty string. A long
//! link with a public end probably crosses the open internet. A short one is within a cluster that
//! has such addresses.
[[nodiscard]] inline std::string link_refusal(std::string const& peer, std::string const& own,
                                              std::chrono::duration<double> round_trip,
                                              bool is_trusted) {
  auto const& end = scope_of(peer) == address_scope::internet ? peer : own;
  if (is_trusted || round_trip < std::chrono::milliseconds(5) ||
      scope_of(end) != address_scope::internet)
    return {};
  return concat({"the link to the public address ", end, " has a round trip of ",
                 std::chrono::round<std::chrono::milliseconds>(round_trip).count(),
                 " ms, so the weights would cross the internet unencrypted. ",
                 "Use the addresses of a VPN, or export SCAPE_TRUSTED_NETWORK=1 on all hosts ",
                 "if nobody else can read this network"});
}

//! Returns whether `name` is a machine's name, by which other machines may know it too. The names
//! of the loopback interface and IP addresses are not.
[[nodiscard]] inline bool is_machine_name(std::string const& name) {
  in_addr four = {};
  bool const is_number = inet_aton(name.c_str(), &four) != 0 || name.find(':') != std::string::npos;
  return !is_number && name.find("localhost") == std::string::npos && name != "ip6-loopback";
}

}  // namespace scape::detail
