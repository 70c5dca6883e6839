// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The sockets over which ranks talk before Gloo connects them.

#include <poll.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <system_error>
#include <type_traits>
#include <utility>

#include <scape/span.hpp>

namespace scape::detail {

//! Returns the bytes of a message, which must have no padding.
template <class T>
[[nodiscard]] auto message_bytes_of(T& message) noexcept {
  static_assert(std::has_unique_object_representations_v<T>);
  if constexpr (std::is_const_v<T>) {
    return std::as_bytes(std::span<T>(&message, 1));
  } else {
    return std::as_writable_bytes(std::span<T>(&message, 1));
  }
}

[[nodiscard]] inline std::string errno_text() { return std::generic_category().message(errno); }

//! A non-blocking TCP socket. Its calls return false once it has failed or the time is over.
class timed_socket {
 public:
  using clock = std::chrono::steady_clock;

  explicit timed_socket(int descriptor = -1) noexcept : descriptor_(descriptor) {}
  timed_socket(timed_socket&& other) noexcept : descriptor_(std::exchange(other.descriptor_, -1)) {}
  timed_socket& operator=(timed_socket&& other) noexcept {
    std::swap(descriptor_, other.descriptor_);
    return *this;
  }
  //! A forked child may hold the descriptor too, so only shutdown() is certain to end the socket.
  ~timed_socket() {
    if (descriptor_ < 0) return;
    shutdown(descriptor_, SHUT_RDWR);
    close(descriptor_);
  }

  [[nodiscard]] int get() const noexcept { return descriptor_; }
  [[nodiscard]] bool is_open() const noexcept { return descriptor_ >= 0; }

  [[nodiscard]] bool await(short event, clock::time_point until) const noexcept {
    pollfd one{descriptor_, event, 0};
    while (poll(&one, 1, poll_milliseconds) <= 0) {
      if (clock::now() >= until) return false;
    }
    return true;
  }
  [[nodiscard]] bool write(std::span<std::byte const> bytes, clock::time_point until) const {
    while (!bytes.empty() && await(POLLOUT, until)) {
      auto const count = send(descriptor_, bytes.data(), bytes.size(), MSG_NOSIGNAL);
      if (count < 0 && errno != EAGAIN && errno != EINTR) return false;
      bytes = bytes.subspan(at(std::max<std::int64_t>(count, 0)));
    }
    return bytes.empty();
  }
  //! Reads what has arrived, and removes that many bytes from the front of `rest`.
  [[nodiscard]] bool read_some(std::span<std::byte>& rest) const noexcept {
    auto const count = recv(descriptor_, rest.data(), rest.size(), 0);
    if (count > 0) rest = rest.subspan(at(count));
    return count > 0 || (count < 0 && (errno == EAGAIN || errno == EINTR));
  }
  [[nodiscard]] bool read(std::span<std::byte> bytes, clock::time_point until) const noexcept {
    while (!bytes.empty() && await(POLLIN, until) && read_some(bytes)) {
    }
    return bytes.empty();
  }

  static constexpr int poll_milliseconds = 50;
  static constexpr int flags = SOCK_NONBLOCK | SOCK_CLOEXEC;

 private:
  int descriptor_;
};

}  // namespace scape::detail
