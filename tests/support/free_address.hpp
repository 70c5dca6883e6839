// SPDX-License-Identifier: Apache-2.0
#pragma once

#include <netinet/in.h>
#include <sys/socket.h>
#include <unistd.h>

#include <cstdint>
#include <stdexcept>
#include <string>

#include <scape/detail/comm/gloo/rendezvous.hpp>

namespace scape::testing {

//! Returns an address on loopback with a free port. The port is below those that Linux hands out.
inline std::string free_address() {
  for (int port = 20000 + getpid() % 10000;; ++port) {
    int const opened = socket(AF_INET, SOCK_STREAM, 0);
    if (opened < 0) throw std::runtime_error("no socket can be opened");
    detail::timed_socket const probe(opened);
    sockaddr_in address = {};
    address.sin_family = AF_INET;
    address.sin_port = htons(static_cast<std::uint16_t>(port));
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    if (bind(opened, reinterpret_cast<sockaddr*>(&address), sizeof(address)) == 0)
      return "127.0.0.1:" + std::to_string(port);
  }
}

}  // namespace scape::testing
