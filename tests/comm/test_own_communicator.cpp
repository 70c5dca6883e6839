// SPDX-License-Identifier: Apache-2.0
//! A communicator made from scratch, and that it gives the bits of every other one.
#include <doctest/doctest.h>

#include <barrier>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <numeric>
#include <span>
#include <thread>
#include <vector>

#include <scape/comm/threads.hpp>
#include <scape/concepts.hpp>
#include <scape/context/host.hpp>

#include "cases/maximum.hpp"
#include "support/optimizer_rig.hpp"
#include "support/thread_backend.hpp"

// docs/cpp/communicators.md speaks of the class below.
namespace {

//! Ranks are threads that show each other their buffers.
class own_communicator {
 public:
  using context_type = scape::host_context;
  struct handle_type {  // nothing is left to be done
    void wait(scape::host_context const&) const noexcept {}
  };
  struct post {
    std::byte const* data;
    std::span<std::int64_t const> counts;  // by receiver
  };
  struct board {
    explicit board(int size) : posts(static_cast<std::size_t>(size)), barrier(size) {}
    std::vector<post> posts;
    std::barrier<> barrier;
  };

  own_communicator(board& b, int rank) : board_(&b), rank_(rank) {}
  [[nodiscard]] int rank() const noexcept { return rank_; }
  [[nodiscard]] int size() const noexcept { return static_cast<int>(board_->posts.size()); }

  handle_type all_gather(scape::host_context const& ctx, std::span<std::byte const> send,
                         std::span<std::byte> recv, std::span<std::int64_t const> counts) {
    std::vector<std::int64_t> const same(counts.size());  // every receiver reads from the start
    return move(ctx, {send.data(), same}, recv, counts);
  }
  handle_type exchange(scape::host_context const& ctx, std::span<std::byte const> send,
                       std::span<std::int64_t const> send_counts, std::span<std::byte> recv,
                       std::span<std::int64_t const> recv_counts) {
    return move(ctx, {send.data(), send_counts}, recv, recv_counts);
  }

 private:
  handle_type move(scape::host_context const&, post own, std::span<std::byte> recv,
                   std::span<std::int64_t const> counts) {
    board_->posts[static_cast<std::size_t>(rank_)] = own;
    board_->barrier.arrive_and_wait();
    auto* to = recv.data();
    for (std::size_t r = 0; r < counts.size(); ++r) {
      auto const& [data, sent] = board_->posts[r];
      auto const skipped = std::accumulate(sent.begin(), sent.begin() + rank_, std::int64_t{0});
      if (counts[r] > 0) std::memmove(to, data + skipped, static_cast<std::size_t>(counts[r]));
      to += counts[r];
    }
    board_->barrier.arrive_and_wait();
    return {};
  }

  board* board_;
  int rank_;
};
static_assert(scape::communicator<own_communicator>);

using namespace scape::testing;

struct own_backend : thread_backend {
  using communicator = own_communicator;
};

template <class Backend>
optimizer_state trained(typename Backend::communicator& comm) {
  auto options = exact_options(0.1);
  options.max_norm = 1;
  optimizer_rig<Backend, scape::adamw> r(comm, {777, comm.size()}, options);
  for (int t = 0; t < 10; ++t) r.step(normal_gradient(1, comm.rank(), t, 777));
  return r.state();
}

}  // namespace

TEST_CASE("an optimizer over a communicator made from scratch has the bits of the others") {
  constexpr int ranks = 3;
  std::vector<optimizer_state> own(ranks), threads(ranks);
  own_communicator::board board(ranks);
  {
    std::vector<std::jthread> workers;
    for (int r = 0; r < ranks; ++r) {
      workers.emplace_back([&board, &own, r] {
        own_communicator comm(board, r);
        own[at(r)] = trained<own_backend>(comm);
      });
    }
  }
  scape::run_threads(ranks, [&](scape::thread_communicator& comm) {
    threads[at(comm.rank())] = trained<thread_backend>(comm);
  });
  CHECK(own == threads);
  CHECK(same_bits(own[0].weights, own[1].weights));
  CHECK_FALSE(own[0].residual == own[1].residual);
}

// This program is built with -Ofast.
TEST_CASE("maximum finds NaN and the sign of zero by their bits") {
  thread_backend::ranks(3, [](auto& comm) {
    check_maximum<thread_backend>(comm);
    check_maximum<thread_backend, long double>(comm);
  });
  static_assert(scape::maximum()(1, 2) == 2 && scape::maximum()(-1.0, -2.0) == -1.0);
}
