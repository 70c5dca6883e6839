// SPDX-License-Identifier: Apache-2.0
// Whom a Gloo communicator admits, and what the others cost it. Everything here stays on loopback.
#include <scape/comm/gloo.hpp>

#include <doctest/doctest.h>
#include <sys/resource.h>

#include <algorithm>
#include <array>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstdlib>
#include <latch>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <thread>
#include <vector>

#include <scape/gather.hpp>

#include "support/gloo_backend.hpp"
#include "support/raises.hpp"
#include "support/warning_log.hpp"

namespace scape::testing::admission {
namespace {

using namespace std::chrono_literals;
using detail::timed_socket;

constexpr std::string_view health_check =
    "GET /healthz HTTP/1.1\r\nHost: localhost\r\nUser-Agent: a load balancer\r\n\r\n";

template <class F>
void each_rank(int size, F const& f) {
  on_threads(size, function_ref<int>(f));
}
auto soon() { return std::chrono::steady_clock::now() + 30s; }
auto bytes(std::string_view text) { return std::as_bytes(std::span(text)); }

//! Connects to `address` as soon as somebody listens there.
timed_socket knock(std::string const& address) {
  for (detail::meeting_point point({"test", 1, 2}, address, false);;) {
    if (auto socket = point.dial(soon()); socket.is_open()) return socket;
    std::this_thread::sleep_for(5ms);
  }
}
//! Returns whether the other end closes the connection without having sent a byte.
bool ends_in_silence(timed_socket const& socket) {
  std::array<std::byte, 1> answer = {};
  auto const until = soon();
  return !socket.read(answer, until) && std::chrono::steady_clock::now() < until;
}
std::vector<std::string> listening_ports() {
  std::vector<std::string> found;
  for (int const socket : detail::open_descriptors()) {
    auto const end = detail::endpoint::of(socket);
    if (!end.host.empty() && detail::listener_at(end) == socket) found.push_back(end.text());
  }
  return found;
}
//! Joins a job, and checks that its ranks are those that pass the same `mark`.
void join(std::string const& address, int rank, int size, gloo_options const& options = {},
          int mark = 0) {
  gloo_communicator comm(address, rank, size, options);
  CHECK(gather({}, comm, mark) == std::vector(static_cast<std::size_t>(size), mark));
}

//! Sets an environment variable while it lives.
class variable {
 public:
  variable(char const* name, char const* value) : name_(name) { setenv(name, value, 1); }
  variable(variable const&) = delete;
  variable& operator=(variable const&) = delete;
  ~variable() { unsetenv(name_); }

 private:
  char const* name_;
};

//! Leaves this process `count` free descriptors while it lives.
class descriptor_limit {
 public:
  explicit descriptor_limit(int count) {
    getrlimit(RLIMIT_NOFILE, &before_);
    auto lower = before_;
    for (lower.rlim_cur = 0; count > 0; ++lower.rlim_cur)
      count -= fcntl(static_cast<int>(lower.rlim_cur), F_GETFD) < 0 ? 1 : 0;
    setrlimit(RLIMIT_NOFILE, &lower);
  }
  descriptor_limit(descriptor_limit const&) = delete;
  descriptor_limit& operator=(descriptor_limit const&) = delete;
  ~descriptor_limit() { setrlimit(RLIMIT_NOFILE, &before_); }

 private:
  rlimit before_ = {};
};

TEST_CASE("a proof is the HMAC-SHA256 of RFC 4231's second test case") {
  std::string hex;
  for (auto const each : detail::prove("test", "Jefe", bytes("what do ya want for nothing?"))) {
    for (int const shift : {4, 0})
      hex += "0123456789abcdef"[std::to_integer<int>(each) >> shift & 15];
  }
  CHECK(hex == "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843");
}

TEST_CASE("a process with another secret, job or size is turned away alone") {
  warning_log const log;
  auto const address = free_address();
  gloo_options const right{.secret = "right", .job = "a"};
  each_rank(2, [&](int rank) {
    auto const is_refused = [&](int size, gloo_options const& options, std::string_view why) {
      return rejects([&] { join(address, 1, size, options, 1); }, {why});
    };
    if (rank == 1) {
      CHECK(is_refused(2, {.secret = "wrong", .job = "a"}, "has another secret than rank 0"));
      CHECK(is_refused(2, {.secret = "", .job = "a"}, "has another secret than rank 0"));
      CHECK(is_refused(3, {.secret = "wrong", .job = "b"}, "has another secret than rank 0"));
      CHECK(is_refused(2, {.secret = "right", .job = "b"}, "belongs to another job"));
      CHECK(is_refused(3, right, "the size is 2 on rank 0 and 3 on rank 1"));
    }
    join(address, rank, 2, right);
  });
  CHECK(warning_log::count("a process was turned away: rank 1 at 127.0.0.1 has another") == 1);
}

TEST_CASE("the environment gives the secret and the name, unless the options do") {
  warning_log const log;
  variable const secret("SCAPE_SECRET", "right"), job("SCAPE_JOB", "a");
  auto const address = free_address();
  each_rank(2, [&](int rank) {
    if (rank == 0) return join(address, 0, 2);
    CHECK(rejects([&] { join(address, 1, 2, {.secret = "wrong"}); }, {"another secret"}));
    CHECK(rejects([&] { join(address, 1, 2, {.job = ""}); }, {"another job"}));
    join(address, 1, 2, {.secret = "right", .job = "a"});
  });
  auto const is_trusted = [](gloo_options const& options) {
    return detail::completed("test", options).trusted_network == true;
  };
  variable const unset("SCAPE_TRUSTED_NETWORK", "");
  CHECK(!is_trusted({}));
  variable const trusted("SCAPE_TRUSTED_NETWORK", "1");
  CHECK((is_trusted({}) && !is_trusted({.trusted_network = false})));
  variable const invalid("SCAPE_TRUSTED_NETWORK", "yes");
  CHECK(rejects([&] { is_trusted({}); }, {"SCAPE_TRUSTED_NETWORK is 'yes', expected 0 or 1"}));
}

TEST_CASE("of two processes with one rank, the newer stays") {
  warning_log const log;
  auto const address = free_address();
  std::latch has_left(1);
  each_rank(4, [&](int i) {
    if (i == 3) {  // It begins first, and rank 0 last, so either may reach rank 0 first.
      CHECK(rejects([&] { join(address, 1, 3, {}, 1); }, {"two processes", "as rank 1"}));
      return has_left.count_down();
    }
    std::this_thread::sleep_for(i == 1 ? 600ms : 700ms);
    if (i == 2) has_left.wait();
    join(address, i, 3);
  });
}

TEST_CASE("rank 0's timeout tells whom it has turned away") {
  warning_log const log;
  auto const address = free_address();
  each_rank(2, [&](int rank) {
    auto const start = [&] {
      join(address, rank, 2, {.startup_deadline = 2s, .job = std::to_string(rank)});
    };
    CHECK((rank == 0 ? names_peer(1, start, {"rank 1 did not come to " + address, "another job"})
                     : rejects(start, {"another job"})));
  });
}

TEST_CASE("health checks get no byte, and silent ones cannot use up the descriptors") {
  auto const address = free_address();
  std::vector<timed_socket> silent;
  each_rank(2, [&](int rank) {
    if (rank == 1) {
      auto const asking = knock(address);
      CHECK((asking.write(bytes(health_check), soon()) && ends_in_silence(asking)));
      for (int i = 0; i < 60; ++i) silent.push_back(knock(address));
      for (std::size_t i = 0; i < 40; ++i) CHECK(ends_in_silence(silent[i]));
    }
    join(address, rank, 2, {.secret = "right"});
  });
  CHECK(ends_in_silence(silent.back()));
}

TEST_CASE("a recorded proof does not admit anybody again") {
  warning_log const log;
  auto const address = free_address();
  each_rank(2, [&](int rank) {
    detail::secret_proof recorded = {};
    for (int round = 0; rank == 1 && round < 2; ++round) {
      auto const socket = knock(address);
      detail::handshake messages;
      messages.greeting = {.job = detail::hash_of_text(""), .rank = 1, .size = 2};
      CHECK((socket.write(detail::message_bytes_of(messages.greeting), soon()) &&
             socket.read(detail::message_bytes_of(messages.challenge), soon())));
      if (round == 0) {
        recorded = messages.proof_of(detail::handshake::side::guest, "test", "right");
        continue;
      }
      detail::gloo_verdict verdict;
      CHECK((socket.write(recorded, soon()) &&
             socket.read(detail::message_bytes_of(verdict), soon())));
      CHECK(verdict.text().find("another secret") != std::string::npos);
      CHECK(ends_in_silence(socket));
    }
    join(address, rank, 2, {.secret = "right", .job = ""});
  });
}

TEST_CASE("a rank trusts no other program at rank 0's port") {
  for (bool const is_web_server : {true, false}) {
    auto const address = free_address();
    auto const listener = detail::meeting_point({"test", 0, 2}, address, false).listen();
    std::latch has_ended(1);
    each_rank(2, [&](int rank) {
      if (rank == 1) {
        CHECK(names_peer(0, [&] { join(address, 1, 2, {.secret = "right"}); },
                         {is_web_server ? "another program than rank 0 listens at " + address
                                        : "does not know the job's secret"}));
        return has_ended.count_down();
      }
      CHECK(listener.await(POLLIN, soon()));
      timed_socket const socket(accept4(listener.get(), nullptr, nullptr, timed_socket::flags));
      detail::handshake messages;
      detail::gloo_verdict const admitted;
      detail::secret_proof proof = {};
      CHECK(socket.read(detail::message_bytes_of(messages.greeting), soon()));
      if (is_web_server) {
        CHECK(socket.write(bytes("HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n"), soon()));
      } else {  // It sends the rank's own proof back.
        CHECK((socket.write(detail::message_bytes_of(messages.challenge), soon()) &&
               socket.read(proof, soon()) &&
               socket.write(detail::message_bytes_of(admitted), soon()) &&
               socket.write(proof, soon())));
      }
      has_ended.wait();
    });
  }
}

TEST_CASE("Gloo's ports open once all ranks have come, and none stays open") {
  auto const address = free_address();
  each_rank(3, [&](int rank) {
    if (rank == 2) {
      std::this_thread::sleep_for(300ms);
      knock(address);
      CHECK(listening_ports() == std::vector{address});
    }
    gloo_communicator comm(address, rank, 3, {.connections = 2});
    auto const part = comm.split(rank % 2, 0);
    static_cast<void>(gather({}, comm, 0));
    CHECK(listening_ports().empty());
  });
}

//! Connects two ranks, after a stranger has used the port of one of them. Returns the attempts.
int attempts_after_stranger_at(std::size_t port) {
  auto const address = free_address();
  auto const options = detail::completed("test", {.deadline = 5s});
  std::latch all_listen(2);
  std::array<int, 2> attempts = {};
  each_rank(2, [&](int rank) {
    detail::caller const who{"test", rank, 2};
    detail::rendezvous const meeting(who, address, options, 30s);
    auto const exchange = [&](std::vector<std::byte> const& out, auto) {
      bool const is_first = ++attempts[static_cast<std::size_t>(rank)] == 1;
      if (is_first) all_listen.arrive_and_wait();
      if (is_first && rank == 0) {
        auto ports = listening_ports();
        // Gloo lets the rank dial whose port is higher in network byte order.
        std::ranges::sort(ports, {}, [](std::string const& each) {
          return htons(static_cast<std::uint16_t>(std::stoi(each.substr(each.find(':') + 1))));
        });
        // Current Gloo takes the first eight bytes for the number of a connection.
        std::array<std::byte, 8> const first_number = {};
        CHECK(knock(ports.at(port)).write(first_number, soon()));
        std::this_thread::sleep_for(100ms);
      }
      return meeting.exchange(out);
    };
    detail::introducer const group{
        who, {0, 1}, exchange, [&](auto const& own) { return meeting.agree(own); }};
    detail::gloo_engine engine(
        who, detail::connect_mesh({who, meeting.own_host(), {1, 1}}, options, group), 30s);
    CHECK(detail::gather_over(engine, rank) == std::vector{0, 1});
  });
  return attempts[0];
}

TEST_CASE("ranks connect again if a stranger has taken one of Gloo's ports") {
  CHECK(attempts_after_stranger_at(0) == 2);
  CHECK(attempts_after_stranger_at(1) <= 2);  // Current Gloo ignores it at the port that dials.
}

TEST_CASE("closing ends the connections even if a child process holds them too") {
  std::vector<timed_socket> inherited;
  gloo_backend::ranks(
      2,
      [&](gloo_communicator& comm) {
        static_cast<void>(gather({}, comm, 0));
        if (comm.rank() == 0) {
          for (auto const& [end, socket] : detail::connected_sockets())
            inherited.emplace_back(dup(socket));
        }
        static_cast<void>(gather({}, comm, 0));
      },
      5s);
  CHECK(inherited.size() == 2);
  CHECK(detail::connected_sockets().empty());
}

TEST_CASE("too few descriptors are an error that says so") {
  auto const address = free_address();
  {
    descriptor_limit const limit(20);
    CHECK(raises<resource_error>([&] { join(address, 0, 10); },
                                 {"rank 0 needs 26 more file descriptors", "leaves 20", "ulimit"}));
  }
  std::optional<descriptor_limit> limit;
  gloo_backend::ranks(2, [&](gloo_communicator& comm) {
    static_cast<void>(gather({}, comm, 0));
    if (comm.rank() == 0) limit.emplace(3);
    static_cast<void>(gather({}, comm, 0));
    auto const split = [&] { static_cast<void>(comm.split(0, 0)); };
    CHECK((comm.rank() == 0 ? raises<resource_error>(split, {"rank 0 needs 9 more file"})
                            : names_peer(0, split, {"rank 0 needs 9 more file"})));
    CHECK(gather({}, comm, comm.rank()) == std::vector{0, 1});
  });
}

TEST_CASE("a size beyond the limit and a missing secret are refused before any port opens") {
  CHECK(rejects([] { join(free_address(), 0, max_gloo_ranks + 1); }, {"expected at most 1024"}));
  CHECK(rejects([] { join(free_address(), 1, 2147483647); }, {"expected at most 1024"}));
  // Rank 0 only listens, so it sends nothing to this address, which is reserved for documentation.
  CHECK(rejects([] { join("192.0.2.1:29500", 0, 2, {.secret = ""}); },
                {"is not on loopback, so the job needs a secret", "SCAPE_SECRET"}));
}

}  // namespace
}  // namespace scape::testing::admission
