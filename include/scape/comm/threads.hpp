// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Ranks as threads of one process.
//!
//!     scape::run_threads(4, [&](scape::thread_communicator& comm) {
//!       auto const losses = scape::gather(ctx, comm, loss);  // one of every rank
//!     });
//!
//! Operations are asynchronous without a helper thread: whoever waits also does the share of ranks
//! that are away computing.
//!
//! Ranks must start the same operations with counts that fit; this is always checked. A rank that
//! throws, leaves, disagrees, or does not start an operation within the deadline ends the group:
//! every other rank gets a peer_error that names it, now and from every later call.

#include <chrono>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <functional>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include <scape/comm/typed_operations.hpp>
#include <scape/concepts.hpp>
#include <scape/context/host.hpp>
#include <scape/detail/base/comm_lock.hpp>
#include <scape/detail/comm/collective_arguments.hpp>
#include <scape/detail/comm/handle.hpp>
#include <scape/detail/comm/threads/run_ranks.hpp>
#include <scape/detail/comm/threads/thread_call.hpp>
#include <scape/detail/comm/threads/thread_group.hpp>
#include <scape/detail/comm/threads/typed_collectives.hpp>
#include <scape/error.hpp>
#include <scape/limits.hpp>

namespace scape {

struct thread_options {
  //! How long a rank waits for others to start an operation.
  std::chrono::milliseconds deadline = std::chrono::seconds(60);
  //! Operations that may be incomplete at a time; starting one more waits for the oldest.
  int in_flight = 16;
};

//! A started operation of a thread_communicator.
using thread_handle =
    detail::basic_handle<detail::thread_engine, detail::thread_ticket, host_context>;

//! One rank of a thread_group, which must outlive it. For one thread at a time. Destroying it means
//! that the rank leaves: an operation it did not start fails on the others.
//!
//! Operations check their arguments first (argument_error, nothing started) and otherwise return at
//! once unless thread_options::in_flight are incomplete. They allocate nothing. `counts` may change
//! after the call, buffers must stay until wait returns.
//! The queues of `send` and `recv` grow to the most messages that were ever in flight.
class thread_communicator : public typed_operations<thread_communicator, host_context,
                                                    thread_handle, detail::host_reductions> {
 public:
  using context_type = host_context;
  using handle_type = thread_handle;

  thread_communicator(thread_communicator&& other) noexcept
      : engine_(std::exchange(other.engine_, nullptr)), rank_(other.rank_), size_(other.size_) {}
  thread_communicator& operator=(thread_communicator&& other) noexcept {
    if (this == &other) return *this;
    if (engine_ != nullptr) engine_->leave(rank_);
    engine_ = std::exchange(other.engine_, nullptr);
    rank_ = other.rank_;
    size_ = other.size_;
    return *this;
  }
  ~thread_communicator() {
    if (engine_ != nullptr) engine_->leave(rank_);
  }

  [[nodiscard]] int rank() const noexcept { return rank_; }
  [[nodiscard]] int size() const noexcept { return size_; }

  using typed_operations::all_gather;
  thread_handle all_gather(host_context const&, std::span<std::byte const> send,
                           std::span<std::byte> recv, std::span<std::int64_t const> counts) {
    detail::expect_all_gather(caller("all_gather"), send, recv, counts);
    return start({.operation = "all_gather",
                  .bytes = std::ssize(recv),
                  .counts = counts,
                  .send = send.data(),
                  .recv = recv.data(),
                  .produce = detail::produce_all_gather});
  }

  thread_handle exchange(host_context const&, std::span<std::byte const> send,
                         std::span<std::int64_t const> send_counts, std::span<std::byte> recv,
                         std::span<std::int64_t const> recv_counts) {
    detail::expect_exchange(caller("exchange"), send, send_counts, recv, recv_counts);
    return start({.operation = "exchange",
                  .bytes = std::ssize(recv),
                  .counts = send_counts,
                  .recv_counts = recv_counts,
                  .send = send.data(),
                  .recv = recv.data(),
                  .produce = detail::produce_exchange});
  }

  //! Ends the group: the peers get a peer_error with this message.
  void abort(std::string const& why) {
    if (engine_ != nullptr) engine_->fail(rank_, why);
  }

 private:
  friend class thread_group;
  friend class self_communicator;
  friend typed_operations;
  friend detail::comm_lock;
  thread_communicator(detail::thread_engine& engine, int rank) noexcept
      : engine_(&engine), rank_(rank), size_(engine.size()) {}

  [[nodiscard]] detail::caller caller(std::string_view operation) const noexcept {
    return {operation, rank_, size_};
  }
  thread_handle start(detail::thread_call const& call) const {
    auto& own = engine(call.operation);
    return {own, own.start(rank_, call)};
  }
  thread_handle start(detail::typed_call const& call,
                      decltype(detail::thread_call::produce) produce) const {
    return start({.operation = name_of(call.kind),
                  .bytes = call.bytes(),
                  .counts = call.counts,
                  .send = call.send,
                  .recv = call.recv,
                  .produce = produce,
                  .typed = call});
  }
  thread_handle start_transfer(host_context const&, detail::typed_call const& call) const {
    if (call.kind == detail::call_kind::all_gather) return start(call, detail::produce_all_gather);
    if (!call.is_message()) return start(call, detail::produce_broadcast);
    auto& own = engine(name_of(call.kind));
    auto const ticket = own.start_message(rank_, call);
    return ticket ? thread_handle(own, *ticket) : thread_handle();
  }
  template <class T, class Op>
  thread_handle start_reduction(host_context const&, detail::typed_call const& call) const {
    if (call.kind == detail::call_kind::all_reduce)
      return start(call, detail::produce_all_reduce<T, Op>);
    return start(call, detail::produce_reduce_scatter<T, Op>);
  }
  [[nodiscard]] detail::thread_engine& engine(std::string_view operation) const {
    detail::expect(engine_ != nullptr, caller(operation), "the communicator has been moved from");
    loan_.await();
    return *engine_;
  }
  [[nodiscard]] detail::comm_lock& lender(detail::caller) const noexcept { return loan_; }

  mutable detail::comm_lock loan_;
  detail::thread_engine* engine_;
  int rank_;
  int size_;
};

//! The shared state of `size` rank threads.
class thread_group {
 public:
  //! Reserves 16 * size * size * in_flight bytes. Throws argument_error above max_thread_ranks or
  //! max_in_flight, and resource_error if the memory is not available.
  explicit thread_group(int size, thread_options const& options = {}) try
      : engine_(expect_valid(size, options), options.in_flight, options.deadline) {
  } catch (...) {
    detail::rethrow_as_resource_error("thread_group", size,
                                      "ranks with in_flight " + std::to_string(options.in_flight));
  }

  [[nodiscard]] int size() const noexcept { return engine_.size(); }

  //! The communicator of one rank, at most one at a time (argument_error).
  [[nodiscard]] thread_communicator communicator(int rank) {
    detail::expect(rank >= 0 && rank < size(), "thread_group",
                   detail::concat({"rank ", rank, " is not in a group of ", size()}));
    detail::expect(engine_.join(rank), "thread_group",
                   detail::concat({"rank ", rank, " already has a communicator"}));
    return {engine_, rank};
  }

  //! What ended the group, if anything did.
  [[nodiscard]] std::optional<thread_failure> failure() const { return engine_.failure(); }

 private:
  template <class F>
  friend void run_threads(thread_group& group, F&& fn);

  static int expect_valid(int size, thread_options const& options) {
    detail::expect(size >= 1, "thread_group",
                   detail::concat({"the size is ", size, ", expected 1 or more"}));
    detail::expect(options.in_flight >= 1, "thread_group",
                   detail::concat({"in_flight is ", options.in_flight, ", expected 1 or more"}));
    detail::expect_at_most("thread_group", "the size", size, max_thread_ranks);
    detail::expect_at_most("thread_group", "in_flight", options.in_flight, max_in_flight);
    detail::expect(options.deadline.count() >= 0, "thread_group", "the deadline is negative");
    return size;
  }

  detail::thread_engine engine_;
};

//! Runs fn(thread_communicator&) on one new thread per rank and joins them all. Rethrows the
//! exception that ended the group, not those it caused on other ranks; group.failure() names its
//! rank. If ranks only disagree or leave, throws peer_error. If the system cannot start all
//! threads, throws resource_error before any rank runs.
template <class F>
void run_threads(thread_group& group, F&& fn) {
  static_assert(std::invocable<F&, thread_communicator&>);
  std::vector<thread_communicator> ranks;
  ranks.reserve(static_cast<std::size_t>(group.size()));
  for (int r = 0; r < group.size(); ++r) ranks.push_back(group.communicator(r));
  detail::run_ranks<thread_communicator>(group.engine_, std::move(ranks), std::ref(fn));
}

//! Runs fn(thread_communicator&) on `size` ranks of a group of its own.
template <class F>
void run_threads(int size, F&& fn, thread_options const& options = {}) {
  thread_group group(size, options);
  run_threads(group, fn);
}

}  // namespace scape
