// SPDX-License-Identifier: Apache-2.0
#pragma once

#include <netinet/in.h>
#include <sys/socket.h>
#include <unistd.h>

#include <cstdint>
#include <memory>
#include <stdexcept>
#include <string>
#include <utility>

#include <scape/detail/comm/gloo/timed_socket.hpp>

namespace scape::testing {

//! Returns an address on loopback with a free port. The port is below those that Linux hands out.
//! Until the next call, a UDP socket with that port keeps other tests from choosing it too.
inline std::string free_address() {
  static std::unique_ptr<detail::timed_socket> claim;
  for (int port = 20000 + getpid() % 10000;; ++port) {
    auto const bound = [&](int type) {
      int const opened = socket(AF_INET, type, 0);
      if (opened < 0) throw std::runtime_error("no socket can be opened");
      auto result = std::make_unique<detail::timed_socket>(opened);
      sockaddr_in address = {};
      address.sin_family = AF_INET;
      address.sin_port = htons(static_cast<std::uint16_t>(port));
      address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
      if (bind(opened, reinterpret_cast<sockaddr*>(&address), sizeof(address)) != 0) result.reset();
      return result;
    };
    if (auto next = bound(SOCK_DGRAM); next && bound(SOCK_STREAM)) {
      claim = std::move(next);
      return "127.0.0.1:" + std::to_string(port);
    }
  }
}

}  // namespace scape::testing
