// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Lets ranks that know only rank 0's address tell each other theirs. Gloo's own stores need a
//! common disk or a Redis server.
//!
//! Every other rank connects to rank 0, and sends a greeting and one block for each rank. Once all
//! have, rank 0 stops listening, and answers each with a verdict and the blocks that are for it.

#include <netdb.h>
#include <poll.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <charconv>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <list>
#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <system_error>
#include <thread>
#include <utility>
#include <vector>

#include <scape/detail/comm/gloo/sockets.hpp>
#include <scape/error.hpp>
#include <scape/span.hpp>

namespace scape::detail {

//! Returns "rank 1" or "ranks 1, 3".
[[nodiscard]] inline std::string name_ranks(std::span<int const> ranks) {
  std::string text = ranks.size() == 1 ? "rank" : "ranks";
  for (int const r : ranks) text += concat({r == ranks[0] ? " " : ", ", r});
  return text;
}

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
  ~timed_socket() {
    if (descriptor_ >= 0) close(descriptor_);
  }

  [[nodiscard]] int get() const noexcept { return descriptor_; }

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

 private:
  int descriptor_;
};

class rendezvous {
 public:
  using clock = timed_socket::clock;

  //! Rank 0 listens at `address`, which is "host:port", and the other ranks connect to it. Throws
  //! argument_error for an unusable address, and peer_error if rank 0 is not there in time.
  rendezvous(caller who, std::string address, std::chrono::milliseconds timeout)
      : who_(who), address_(std::move(address)), timeout_(timeout), until_(clock::now() + timeout) {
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
    who_.rank == 0 ? listen() : connect();
  }

  //! Returns this rank's IP address on the route between it and rank 0.
  [[nodiscard]] std::string own_host() const { return endpoint::of(socket_.get()).host; }

  //! Collective, once. `out` has one block of equal size for each rank, and the result one from
  //! each. Throws argument_error if the ranks' numbers conflict, and peer_error if one is missing.
  [[nodiscard]] std::vector<std::byte> exchange(std::vector<std::byte> const& out) {
    return who_.rank == 0 ? relay(out) : ask(out);
  }

 private:
  struct greeting {
    static constexpr std::uint64_t this_protocol = 0x73636170'65676c01;
    std::uint64_t protocol = this_protocol;
    int rank = 0, size = 0;
  };
  struct verdict {
    enum : int { accepted, refused, missing } kind = accepted;
    int peer = -1;
    std::array<char, 248> text = {};
  };
  //! A connection to rank 0. `rest` is what has yet to arrive of `hello`, and then of `blocks`.
  struct guest {
    timed_socket socket;
    greeting hello = {};
    std::vector<std::byte> blocks = {};
    std::span<std::byte> rest = bytes_of(hello);

    [[nodiscard]] bool is_complete() const noexcept { return !blocks.empty() && rest.empty(); }
  };

  template <class T>
  static std::span<std::byte> bytes_of(T& value) noexcept {
    return std::as_writable_bytes(std::span(&value, 1));
  }
  static std::string last_error() { return std::generic_category().message(errno); }

  //! Tries the host's addresses until use(address) succeeds with a new socket_. Returns the last
  //! error, or nothing on success.
  template <class Use>
  std::string try_addresses(Use const& use) {
    addrinfo hints = {}, *first = nullptr;
    hints.ai_socktype = SOCK_STREAM;
    if (int const code = getaddrinfo(host_.c_str(), port_.c_str(), &hints, &first); code != 0)
      return gai_strerror(code);
    std::unique_ptr<addrinfo, void (*)(addrinfo*)> const list(first, freeaddrinfo);
    std::string why;
    for (auto const* each = first; each != nullptr; each = each->ai_next) {
      socket_ = timed_socket(socket(each->ai_family, SOCK_STREAM | socket_flags, 0));
      int const on = 1;
      if (socket_.get() >= 0 &&
          setsockopt(socket_.get(), SOL_SOCKET, SO_REUSEADDR, &on, sizeof(on)) == 0 && use(*each))
        return {};
      why = last_error();
    }
    return why;
  }
  void listen() {
    auto const why = try_addresses([&](addrinfo const& a) {
      return bind(socket_.get(), a.ai_addr, a.ai_addrlen) == 0 &&
             ::listen(socket_.get(), SOMAXCONN) == 0;
    });
    expect(why.empty(), who_,
           concat({"rank 0 cannot listen at ", address_, ": ", why,
                   "; start one rank 0, with a free port and an address of its machine that all ",
                   "ranks can reach"}));
    auto const host = own_host();
    expect(host != "0.0.0.0" && host != "::", who_,
           concat({"the other ranks cannot connect to ", host, "; name one address of rank 0"}));
  }
  //! It also retries a name that does not resolve, as that of a container that is still starting.
  void connect() {
    auto const attempt = [&](addrinfo const& a) {
      if (::connect(socket_.get(), a.ai_addr, a.ai_addrlen) != 0 && errno != EINPROGRESS)
        return false;
      int code = ETIMEDOUT;
      socklen_t length = sizeof(code);
      if (socket_.await(POLLOUT, std::min(until_, clock::now() + attempt_timeout)))
        getsockopt(socket_.get(), SOL_SOCKET, SO_ERROR, &code, &length);
      // Without a listener, a socket that is given the wanted port connects to itself.
      sockaddr_storage target = {};
      std::memcpy(&target, a.ai_addr, a.ai_addrlen);
      if (code == 0 && endpoint::of(socket_.get()).text() == endpoint::of(target).text())
        code = ECONNREFUSED;
      errno = code;
      return code == 0;
    };
    for (auto why = try_addresses(attempt); !why.empty(); why = try_addresses(attempt)) {
      if (clock::now() >= until_)
        fail(0, concat({"rank 0 did not listen at ", address_, within_timeout(), ": ", why}));
      std::this_thread::sleep_for(std::chrono::milliseconds(20));
    }
    keep_alive(socket_.get(), timeout_);
  }

  std::vector<std::byte> ask(std::vector<std::byte> const& out) {
    greeting hello{.rank = who_.rank, .size = who_.size};
    verdict answer;
    std::vector<std::byte> in(out.size());
    // Rank 0 may have begun to wait later than this rank, and only it knows who is missing.
    auto const until = until_ + answer_timeout;
    static_cast<void>(socket_.write(bytes_of(hello), until) && socket_.write(out, until));
    bool const has_answer = socket_.read(bytes_of(answer), until);
    if (has_answer) throw_unless_accepted(answer);
    if (has_answer && socket_.read(in, until)) return in;
    if (clock::now() < until) fail(0, concat({"rank 0 has closed the connection at ", address_}));
    fail(-1, concat({"1 or more of the ", who_.size, " ranks did not come", within_timeout(),
                     ", or another program listens at ", address_}));
  }

  std::vector<std::byte> relay(std::vector<std::byte> const& out) {
    std::list<guest> guests;
    auto answer = admit_all(guests, out.size());
    socket_ = timed_socket();  // A rank may connect again as soon as it has its answer.
    auto const block = out.size() / at(who_.size);
    auto const blocks_for = [&](int rank) {
      std::vector<std::byte> in(out.size());
      std::copy_n(&out[at(rank) * block], block, in.data());
      for (auto const& g : guests)
        std::copy_n(&g.blocks[at(rank) * block], block, &in[at(g.hello.rank) * block]);
      return in;
    };
    bool const accepted = answer.kind == verdict::accepted;
    if (accepted) std::erase_if(guests, [](guest const& g) { return !g.is_complete(); });
    auto const until = clock::now() + answer_timeout;
    // A rank that is gone by now fails to connect next, which names it.
    for (auto const& g : guests) {
      if (g.socket.write(bytes_of(answer), until) && accepted)
        static_cast<void>(g.socket.write(blocks_for(g.hello.rank), until));
    }
    throw_unless_accepted(answer);
    return blocks_for(0);
  }
  verdict admit_all(std::list<guest>& guests, std::size_t bytes) const {
    for (;;) {
      std::vector<pollfd> watched{{socket_.get(), POLLIN, 0}};
      for (auto const& g : guests) watched.push_back({g.socket.get(), POLLIN, 0});
      poll(watched.data(), watched.size(), timed_socket::poll_milliseconds);
      for (int s = 0; (s = accept4(socket_.get(), nullptr, nullptr, socket_flags)) >= 0;)
        guests.emplace_back().socket = timed_socket(s);
      for (auto g = guests.begin(); g != guests.end();)
        g = listen_to(*g, bytes) ? std::next(g) : guests.erase(g);

      std::vector<int> missing(at(who_.size - 1));
      std::ranges::generate(missing, [rank = 0]() mutable { return ++rank; });
      for (auto const& g : guests) {
        if (!g.blocks.empty() && g.hello.size != who_.size) {
          return verdict_of(verdict::refused,
                            concat({"the size is ", who_.size, " on rank 0 and ", g.hello.size,
                                    " on rank ", g.hello.rank, "; give all ranks the same"}));
        }
        if (g.is_complete() && std::erase(missing, g.hello.rank) == 0) {
          return verdict_of(verdict::refused,
                            concat({"two processes have come to ", address_, " as rank ",
                                    g.hello.rank, "; give each its own number"}));
        }
      }
      if (missing.empty()) return {};
      if (clock::now() < until_) continue;
      return verdict_of(verdict::missing,
                        concat({name_ranks(missing), " did not come", within_timeout()}),
                        missing[0]);
    }
  }
  //! Reads what a guest has sent. Returns false if it is gone, or is no rank at all.
  static bool listen_to(guest& g, std::size_t bytes) {
    if (g.is_complete()) {
      std::byte extra{};
      auto rest = bytes_of(extra);
      return g.socket.read_some(rest);
    }
    if (!g.socket.read_some(g.rest)) return false;
    if (!g.rest.empty() || !g.blocks.empty()) return true;
    g.rest = g.blocks = std::vector<std::byte>(bytes);
    return g.hello.protocol == greeting::this_protocol;
  }

  static verdict verdict_of(decltype(verdict::kind) kind, std::string_view text, int peer = -1) {
    verdict result{kind, peer};
    text.copy(result.text.data(), result.text.size() - 1);
    return result;
  }
  void throw_unless_accepted(verdict answer) const {
    answer.text.back() = 0;
    if (answer.kind == verdict::refused) who_.fail(answer.text.data());
    if (answer.kind != verdict::accepted) fail(answer.peer, answer.text.data());
  }
  [[nodiscard]] std::string within_timeout() const {
    return concat({" within ", timeout_.count(), " ms"});
  }
  [[noreturn]] void fail(int peer, std::string const& text) const {
    throw peer_error(std::string(who_.operation), text, peer, who_.rank, who_.size);
  }

  static constexpr int socket_flags = SOCK_NONBLOCK | SOCK_CLOEXEC;
  static constexpr std::chrono::seconds attempt_timeout{5}, answer_timeout{2};

  caller who_;
  std::string address_, host_, port_;
  std::chrono::milliseconds timeout_;
  clock::time_point until_;
  timed_socket socket_;
};

}  // namespace scape::detail
