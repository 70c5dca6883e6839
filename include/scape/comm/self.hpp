// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A communicator of one rank.

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <type_traits>

#include <scape/comm/typed_operations.hpp>
#include <scape/context/host.hpp>
#include <scape/detail/comm/collective_arguments.hpp>
#include <scape/detail/comm/threads/loopback.hpp>

namespace scape {

//! Collectives are complete from the start. Waiting for a `send` or `recv` whose other side has not
//! been started throws peer_error.
class self_handle {
 public:
  void wait(host_context const& ctx) const {
    if (message_) message_->handle.wait(ctx);
  }
  [[nodiscard]] bool ready(host_context const& ctx) const {
    return !message_ || message_->handle.ready(ctx);
  }

 private:
  friend class self_communicator;
  std::shared_ptr<detail::loopback_message> message_ = {};
};

//! Rank 0 of 1: every collective is a copy, done when it returns. Checks its arguments as the other
//! communicators do (argument_error). `send` and `recv` allocate. Copies of a communicator share
//! their messages, and so do all communicators that are initialized at compile time.
class self_communicator : public typed_operations<self_communicator, host_context, self_handle,
                                                  detail::host_reductions> {
 public:
  using context_type = host_context;
  using handle_type = self_handle;

  [[nodiscard]] int rank() const noexcept { return 0; }
  [[nodiscard]] int size() const noexcept { return 1; }

  using typed_operations::all_gather;
  handle_type all_gather(host_context const&, std::span<std::byte const> send,
                         std::span<std::byte> recv, std::span<std::int64_t const> counts) const {
    detail::expect_all_gather({"all_gather", 0, 1}, send, recv, counts);
    detail::copy_bytes(recv.data(), send.data(), std::ssize(send));
    return {};
  }
  handle_type exchange(host_context const&, std::span<std::byte const> send,
                       std::span<std::int64_t const> send_counts, std::span<std::byte> recv,
                       std::span<std::int64_t const> recv_counts) const {
    detail::expect_exchange({"exchange", 0, 1}, send, send_counts, recv, recv_counts);
    detail::copy_bytes(recv.data(), send.data(), std::ssize(send));
    return {};
  }

 private:
  friend typed_operations;

  handle_type start_transfer(host_context const& ctx, detail::typed_call const& call) const {
    handle_type started;
    if (call.is_message()) {
      auto& message = *(started.message_ = std::make_shared<detail::loopback_message>());
      message.channel = detail::loopback::of(id_);
      static_cast<void>(message.handle = message.channel->rank.start_transfer(ctx, call));
    } else {
      detail::copy_bytes(call.recv, call.send, call.bytes());
    }
    return started;
  }
  template <class T, class Op>
  handle_type start_reduction(host_context const& ctx, detail::typed_call const& call) const {
    return start_transfer(ctx, call);
  }

  std::uint64_t id_ = std::is_constant_evaluated() ? 0 : detail::loopback::new_id();
};

}  // namespace scape
