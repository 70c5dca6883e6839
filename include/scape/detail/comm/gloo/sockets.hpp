// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Finds the sockets that Gloo has opened, and tunes them. It needs Linux.

#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <sys/socket.h>
#include <unistd.h>

#include <atomic>
#include <charconv>
#include <chrono>
#include <csignal>
#include <cstdint>
#include <filesystem>
#include <map>
#include <string>
#include <system_error>
#include <thread>
#include <utility>
#include <vector>

#include <scape/detail/base/warning.hpp>
#include <scape/detail/comm/gloo/timed_socket.hpp>
#include <scape/detail/comm/gloo/verdict.hpp>
#include <scape/detail/comm/link/addresses.hpp>
#include <scape/detail/comm/link/tcp.hpp>
#include <scape/error.hpp>

namespace scape::detail {

//! Returns the open descriptors of this process.
[[nodiscard]] inline std::vector<int> open_descriptors() {
  std::vector<int> found;
  std::error_code ignored;
  for (auto const& entry : std::filesystem::directory_iterator("/proc/self/fd", ignored)) {
    auto const name = entry.path().filename().string();
    std::from_chars(name.data(), name.data() + name.size(), found.emplace_back(-1));
  }
  return found;
}

//! Returns this process's socket that listens at `where`, or -1.
[[nodiscard]] inline int listener_at(endpoint const& where) {
  for (int const socket : open_descriptors()) {
    int listens = 0;
    socklen_t length = sizeof(listens);
    getsockopt(socket, SOL_SOCKET, SO_ACCEPTCONN, &listens, &length);
    if (listens != 0 && endpoint::of(socket).text() == where.text()) return socket;
  }
  return -1;
}

//! Returns this process's connected TCP sockets by their local end.
[[nodiscard]] inline std::multimap<std::string, int> connected_sockets() {
  std::multimap<std::string, int> found;
  for (int const socket : open_descriptors()) {
    tcp_info info = {};
    socklen_t length = sizeof(info);
    if (getsockopt(socket, IPPROTO_TCP, TCP_INFO, &info, &length) == 0 &&
        info.tcpi_state == TCP_ESTABLISHED)
      found.emplace(endpoint::of(socket).text(), socket);
  }
  return found;
}

//! Remembers a socket that its owner may close at any time, after which its number may be reused.
class foreign_socket {
 public:
  explicit foreign_socket(int descriptor = -1) noexcept
      : descriptor_(descriptor), cookie_(cookie_of(descriptor)) {}

  //! Returns another descriptor of the socket, or a closed one if its owner has closed it.
  [[nodiscard]] timed_socket duplicate() const noexcept {
    if (cookie_ == 0 || cookie_of(descriptor_) != cookie_) return timed_socket();
    int const copy = fcntl(descriptor_, F_DUPFD_CLOEXEC, 0);
    if (cookie_of(copy) == cookie_) return timed_socket(copy);
    if (copy >= 0) close(copy);
    return timed_socket();
  }

 private:
  //! Linux never gives two sockets the same cookie, and none has 0.
  static std::uint64_t cookie_of(int socket) noexcept {
    std::uint64_t cookie = 0;
    socklen_t length = sizeof(cookie);
    getsockopt(socket, SOL_SOCKET, SO_COOKIE, &cookie, &length);
    return cookie;
  }

  int descriptor_;
  std::uint64_t cookie_;
};

//! Gloo's device, its look-ups and its listener take up to so many descriptors.
inline constexpr int spare_descriptors = 8;

//! Returns how many more descriptors this process may open, but at most `wanted`.
[[nodiscard]] inline int free_descriptors(int wanted) noexcept {
  auto const limit = sysconf(_SC_OPEN_MAX);
  int found = 0;
  for (int i = 0; i < limit && found < wanted; ++i) found += fcntl(i, F_GETFD) < 0 ? 1 : 0;
  return found;
}

//! Tells whether this process, which is rank `rank`, can open so many connections. It must be asked
//! first, since Gloo ends the process if it cannot accept one.
[[nodiscard]] inline gloo_verdict room_for(int connections, int rank) {
  auto const wanted = connections + spare_descriptors, found = free_descriptors(wanted);
  if (found == wanted) return {};
  return gloo_verdict::of(
      gloo_verdict::kinds::exhausted,
      concat({"rank ", rank, " needs ", wanted, " more file descriptors, but its limit of ",
              sysconf(_SC_OPEN_MAX), " open files leaves ", found, "; raise it with ulimit -n"}),
      rank);
}

//! Like tune_socket(), but warns once per process if the system refuses BBR.
inline void tune_or_warn(caller who, int socket, std::chrono::milliseconds timeout) {
  static std::atomic<bool> has_warned = false;
  if (tune_socket(socket, timeout, bbr_from(who)) || has_warned.exchange(true)) return;
  warn(who, concat({"this host does not allow BBR on a link with a round trip of ",
                    tcp_state_of(socket).round_trip.count() / 1000,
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
