// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A host communicator that calls the functions of a scape_transport.

#include <scape/scape.h>

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <string_view>

#include <scape/context/host.hpp>
#include <scape/detail/base/comm_lock.hpp>
#include <scape/detail/c/structs.hpp>
#include <scape/detail/comm/collective_arguments.hpp>
#include <scape/detail/comm/handle.hpp>
#include <scape/error.hpp>

namespace scape::detail::c {

//! Owns a scape_transport, and turns its failures into exceptions.
class transport_engine {
 public:
  explicit transport_engine(scape_transport const& given) noexcept : calls(given) {}
  transport_engine(transport_engine const&) = delete;
  transport_engine& operator=(transport_engine const&) = delete;
  ~transport_engine() {
    if (calls.destroy != nullptr) calls.destroy(calls.context);
  }

  [[nodiscard]] caller who(std::string_view operation) const noexcept {
    return {operation, calls.rank, calls.ranks};
  }
  void check(char const* failure) const {
    if (failure != nullptr) throw peer_error("transport", failure, -1, calls.rank, calls.ranks);
  }
  void abort(char const* why) const noexcept {
    if (calls.abort != nullptr) calls.abort(calls.context, why);
  }

  // basic_handle calls the following functions.

  static void expect_thread(void*) noexcept {}
  void wait(void* request, host_context const&) const { check(calls.wait(calls.context, request)); }
  void settle(void* request) const noexcept { calls.wait(calls.context, request); }
  void abandon(void* request) const noexcept {
    abort("it abandoned an operation because of an error");
    settle(request);
  }

  scape_transport calls;
  comm_lock lock;
};

//! Its copies share one transport, which the last of them destroys.
class transport_communicator {
 public:
  using context_type = host_context;

  //! A scape_transport cannot be polled, so this handle has no ready().
  class handle_type {
   public:
    handle_type() noexcept = default;
    handle_type(transport_engine& engine, void* request) noexcept : started_(engine, request) {}
    void wait(host_context const& ctx) const { started_.wait(ctx); }

   private:
    basic_handle<transport_engine, void*, host_context> started_;
  };

  //! Takes over the transport. Throws argument_error if it lacks a callback or a valid rank.
  transport_communicator(caller op, scape_transport const* given)
      : engine_(std::make_shared<transport_engine>(
            read_struct(op, given, "transport", scape_transport{}))) {
    auto const& t = engine_->calls;
    expect(t.all_gather != nullptr && t.exchange != nullptr && t.wait != nullptr, op,
           "the transport lacks all_gather, exchange or wait");
    expect(t.rank >= 0 && t.rank < t.ranks, op,
           concat({"the transport has rank ", t.rank, " of ", t.ranks}));
  }

  [[nodiscard]] int rank() const noexcept { return engine_->calls.rank; }
  [[nodiscard]] int size() const noexcept { return engine_->calls.ranks; }

  handle_type all_gather(host_context const&, std::span<std::byte const> send,
                         std::span<std::byte> recv, std::span<std::int64_t const> counts) {
    expect_all_gather(engine_->who("all_gather"), send, recv, counts);
    return start(engine_->calls.all_gather, send.data(), recv.data(), counts.data());
  }
  handle_type exchange(host_context const&, std::span<std::byte const> send,
                       std::span<std::int64_t const> send_counts, std::span<std::byte> recv,
                       std::span<std::int64_t const> recv_counts) {
    expect_exchange(engine_->who("exchange"), send, send_counts, recv, recv_counts);
    return start(engine_->calls.exchange, send.data(), send_counts.data(), recv.data(),
                 recv_counts.data());
  }
  [[nodiscard]] transport_communicator split(int color, int key) const {
    auto const op = engine_->who("create");
    auto const& t = engine_->calls;
    expect(t.split != nullptr, op, "nodes need a transport with split; or set ranks_per_node = 1");
    scape_transport part = {};
    part.size = sizeof(part);
    engine_->check(t.split(t.context, color, key, &part));
    return {op, &part};
  }
  void abort(std::string const& why) const noexcept { engine_->abort(why.c_str()); }
  [[nodiscard]] comm_lock& lender(caller) const noexcept { return engine_->lock; }

 private:
  template <class Callback, class... Arguments>
  handle_type start(Callback callback, Arguments... arguments) {
    engine_->lock.await();
    void* request = nullptr;
    engine_->check(callback(engine_->calls.context, arguments..., &request));
    return {*engine_, request};
  }

  std::shared_ptr<transport_engine> engine_;
};

}  // namespace scape::detail::c
