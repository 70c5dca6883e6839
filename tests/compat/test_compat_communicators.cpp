// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>

#include <cstddef>
#include <cstdint>
#include <span>
#include <type_traits>
#include <vector>

#include <scape/comm/self.hpp>
#include <scape/compat/all_gather_adapter.hpp>

#include "cases/typed_host_operations.hpp"

namespace scape::testing {
namespace {

static_assert(std::is_trivially_copyable_v<self_communicator> && std::copyable<self_handle>);
[[maybe_unused]] constexpr self_communicator literal;

TEST_CASE("only copies of a self_communicator share its messages") {
  host_context const ctx;
  self_communicator const comm, copy = comm, stranger;
  std::vector<int> const out{7};
  std::vector<int> in{0};
  auto const sent = comm.send(ctx, std::span(out), 0);
  CHECK_THROWS_AS(stranger.recv(ctx, std::span(in), 0).wait(ctx), peer_error);
  copy.recv(ctx, std::span(in), 0).wait(ctx);
  CHECK(sent.ready(ctx));
  CHECK(in == out);
}

struct without_exchange {
  using context_type = host_context;
  using handle_type = thread_handle;
  thread_communicator& inner;

  [[nodiscard]] int rank() const noexcept { return inner.rank(); }
  [[nodiscard]] int size() const noexcept { return inner.size(); }
  template <class T>
  handle_type all_gather(host_context const& ctx, std::span<T const> send, std::span<T> recv,
                         std::span<std::int64_t const> counts) {
    return inner.all_gather(ctx, send, recv, counts);
  }
};
static_assert(!communicator<without_exchange> &&
              communicator<all_gather_adapter<without_exchange>>);

TEST_CASE("the adapter's exchange equals the native one") {
  run_threads(3, [](thread_communicator& comm) {
    host_context const ctx;
    without_exchange old{comm};
    all_gather_adapter adapter(old);
    std::int64_t const me = comm.rank();
    auto const to = make_vector(3, [&](auto r) { return (2 * me + r) % 3; });
    auto const from = make_vector(3, [&](auto r) { return (2 * r + me) % 3; });
    auto const out = make_vector(3, [&](auto i) { return static_cast<std::byte>(10 * me + i); });
    std::vector<std::byte> got(3), want(3);
    adapter.exchange(ctx, out, to, got, from).wait(ctx);
    comm.exchange(ctx, out, to, want, from).wait(ctx);
    CHECK(got == want);
    CHECK(raises<peer_error>([&] { adapter.exchange(ctx, out, to, got, to); },
                             {"rank 0 sends 1 bytes to rank 1, which expects 2"}));
  });
}

}  // namespace
}  // namespace scape::testing
