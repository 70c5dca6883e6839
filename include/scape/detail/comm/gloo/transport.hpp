// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What scape needs of Gloo's TCP transport.
//!
//! Only the transport layer of Gloo is used. Its interface is the same in Debian 12's snapshot of
//! 2022 and in current sources, unlike that of Gloo's rendezvous.

#include <fcntl.h>
#include <gloo/transport/context.h>
#include <gloo/transport/device.h>
#include <gloo/transport/pair.h>
#include <gloo/transport/tcp/address.h>
#include <gloo/transport/tcp/device.h>
#include <gloo/transport/unbound_buffer.h>
#include <sys/eventfd.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <cstdint>
#include <cstring>
#include <exception>
#include <memory>
#include <span>
#include <string>
#include <system_error>

#include <scape/detail/comm/link/addresses.hpp>

namespace scape::detail {

using gloo_pair = ::gloo::transport::Pair;
using gloo_buffer = std::unique_ptr<::gloo::transport::UnboundBuffer>;

//! Gloo matches the messages of one tag in order, so one tag serves all.
inline constexpr std::uint64_t gloo_tag = 0;
//! Gloo's own timeout closes all connections without naming a peer, so it must never expire.
inline constexpr std::chrono::hours gloo_forever{24 * 365 * 10};

//! Returns the message of one of Gloo's exceptions without its source location and its advice.
[[nodiscard]] inline std::string gloo_text(std::exception const& e) {
  std::string text = e.what();
  if (auto const end = text.find("] "); text.starts_with('[') && end != std::string::npos)
    text.erase(0, end + 2);
  return text.substr(0, text.find(". This is typically"));
}

//! Returns where the bytes of one of Gloo's addresses point. They begin with a sockaddr_storage.
[[nodiscard]] inline endpoint gloo_endpoint(std::span<char const> address) {
  sockaddr_storage place = {};
  std::memcpy(&place, address.data(), std::min(address.size(), sizeof(place)));
  return endpoint::of(place);
}

//! Returns whether a pair's address is a port that it shares with the device's other pairs, as in
//! current Gloo. In Debian's, each pair has a port of its own, which closes once it has served.
[[nodiscard]] inline bool has_shared_port(gloo_pair const& pair) {
  return ::gloo::transport::tcp::Address(pair.address().bytes()).getSeq() >= 0;
}

//! Closes a shared port. Gloo would listen there for as long as the device lives, and keep a
//! descriptor for everybody who ever connected.
inline void stop_listening(::gloo::transport::Device& device, int listener) {
  // Gloo unregisters and closes that descriptor in the end. An idle one takes its place until then,
  // since a socket that is shut down would wake Gloo's thread.
  int const idle = eventfd(0, EFD_CLOEXEC);
  if (idle < 0) throw std::system_error(errno, std::generic_category());
  auto& over_tcp = static_cast<::gloo::transport::tcp::Device&>(device);
  over_tcp.unregisterDescriptor(listener, nullptr);
  shutdown(listener, SHUT_RDWR);
  dup3(idle, listener, O_CLOEXEC);
  close(idle);
  over_tcp.registerDescriptor(listener, 0, nullptr);
}

}  // namespace scape::detail
