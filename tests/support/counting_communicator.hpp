// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Counts the calls and bytes that go through a communicator.

#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/concepts.hpp>
#include <scape/detail/comm/sealed.hpp>

namespace scape::testing {

//! Operations that were started, and the bytes they bring to this rank from its peers.
struct traffic {
  std::int64_t calls = 0;
  std::int64_t bytes = 0;
  friend bool operator==(traffic const&, traffic const&) = default;
};

//! Refers to `comm`. Unless it is `Sealed`, messages go without seals, so it counts the payload.
template <communicator C, bool Sealed = false>
class counting_communicator {
 public:
  using context_type = typename C::context_type;
  using handle_type = typename C::handle_type;

  explicit counting_communicator(C& comm) noexcept : comm_(&comm) {}

  [[nodiscard]] int rank() const noexcept { return comm_->rank(); }
  [[nodiscard]] int size() const noexcept { return comm_->size(); }

  handle_type all_gather(context_type const& ctx, std::span<std::byte const> send,
                         std::span<std::byte> recv, std::span<std::int64_t const> counts) {
    ++gathers.calls;
    gathers.bytes += std::ssize(recv) - std::ssize(send);
    return comm_->all_gather(ctx, send, recv, counts);
  }
  handle_type exchange(context_type const& ctx, std::span<std::byte const> send,
                       std::span<std::int64_t const> send_counts, std::span<std::byte> recv,
                       std::span<std::int64_t const> recv_counts) {
    ++exchanges.calls;
    exchanges.bytes += std::ssize(recv) - recv_counts[static_cast<std::size_t>(rank())];
    return comm_->exchange(ctx, send, send_counts, recv, recv_counts);
  }
  void synchronize(context_type const& ctx) requires requires(C& comm, context_type const& on) {
    comm.synchronize(on);
  }
  { comm_->synchronize(ctx); }
  [[nodiscard]] int const* failure_flag() const requires(Sealed&& detail::seals_messages<C>) {
    return comm_->failure_flag();
  }

  traffic gathers, exchanges;

 private:
  C* comm_;
};

}  // namespace scape::testing
