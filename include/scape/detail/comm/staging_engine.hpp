// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The thread and the pinned memory behind host_staged_communicator.
//!
//! The caller queues an operation and records an event on its stream. Once that event is complete,
//! the thread copies the outgoing bytes to pinned memory, runs the host communicator's operation,
//! and copies the incoming bytes to the device. The thread polls the event, and the caller waits on
//! the host, so no stream ever waits for another one or for a peer. Operations start and end in
//! order, and several can be in flight.
//!
//! Waiting for the device has no timeout, unless a stream_guard supplies one.

#include <cuda_runtime_api.h>

#include <algorithm>
#include <array>
#include <chrono>
#include <condition_variable>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <thread>
#include <utility>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/context/cuda.hpp>
#include <scape/context/host.hpp>
#include <scape/detail/base/comm_lock.hpp>
#include <scape/detail/comm/collective_arguments.hpp>
#include <scape/detail/comm/stream_guard.hpp>
#include <scape/error.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

//! A buffer with one block per rank, divided around this rank's block.
template <class Byte>
struct around_own {
  std::span<Byte> before, own, after;

  around_own() = default;
  around_own(std::span<Byte> all, std::span<std::int64_t const> counts, int rank) noexcept
      : before(all.first(at(block_begin(counts, rank)))),
        own(all.subspan(before.size(), at(counts[at(rank)]))),
        after(all.subspan(before.size() + own.size())) {}
};

template <communicator Host>
class staging_engine {
 public:
  using ticket = std::int64_t;  //!< An operation's number.
  using counts = std::span<std::int64_t const>;

  explicit staging_engine(Host& host) : host_(&host), rank_(host.rank()), size_(host.size()) {
    auto const who = name("host_staged_communicator");
    if (auto* const of_host = comm_lock::of(who, host)) lock_ = of_host;
    check_cuda(cudaGetDevice(&device_), who, "cudaGetDevice");
    for (auto& each : queue_) {
      each.send_counts.resize(at(size_));
      each.recv_counts.resize(at(size_));
    }
    try {
      thread_ = std::thread([this] { work(); });
    } catch (...) {
      rethrow_as_resource_error("host_staged_communicator", 1, "threads");
    }
  }
  staging_engine(staging_engine const&) = delete;
  staging_engine& operator=(staging_engine const&) = delete;
  ~staging_engine() {
    announce([&] { stopping_ = true; });
    thread_.join();
    // After a failure MPI may still access the messages, so their memory is leaked.
    if (is_held_by_mpi(pinned_)) [[maybe_unused]]
      auto const* const leaked = allocations_.back().release();
  }

  [[nodiscard]] caller name(std::string_view call) const noexcept { return {call, rank_, size_}; }
  [[nodiscard]] int device() const noexcept { return device_; }
  [[nodiscard]] comm_lock& lock() const noexcept { return *lock_; }
  [[nodiscard]] Host& host() const noexcept { return *host_; }

  [[nodiscard]] std::size_t pinned_bytes() {
    std::lock_guard const guard(mutex_);
    return capacity();
  }
  void reserve(std::size_t bytes) {
    if (bytes <= pinned_bytes()) return;
    lock_->await_borrower();
    std::unique_lock guard(mutex_);
    await_ended(guard, queued_);
    if (failure_) std::rethrow_exception(failure_);
    // NOLINTNEXTLINE(clang-analyzer-core.StackAddressEscape): ~guarded_memory() unlinks it
    grow(bytes);
  }

  ticket all_gather(caller who, cuda_context const& ctx, std::span<std::byte const> send,
                    std::span<std::byte> recv, counts bytes) {
    auto& next = free_entry(who, ctx);
    next.gathers = true;
    next.send = {};
    next.send.own = send;
    next.recv = {recv, bytes, rank_};
    std::ranges::copy(bytes, next.recv_counts.begin());
    return enqueue(who, ctx, next);
  }
  ticket exchange(caller who, cuda_context const& ctx, std::span<std::byte const> send,
                  counts send_bytes, std::span<std::byte> recv, counts recv_bytes) {
    auto& next = free_entry(who, ctx);
    next.gathers = false;
    next.send = {send, send_bytes, rank_};
    next.recv = {recv, recv_bytes, rank_};
    std::ranges::copy(send_bytes, next.send_counts.begin());
    std::ranges::copy(recv_bytes, next.recv_counts.begin());
    next.send_counts[at(rank_)] = next.recv_counts[at(rank_)] = 0;  // it stays on the device
    return enqueue(who, ctx, next);
  }

  //! Returns once every rank has called it. It follows the queued operations, but no stream.
  void meet() {
    auto& next = free_entry();
    next.meets = true;
    next.send = {};
    next.recv = {};
    wait(enqueue(), {});
  }

  //! Call it before the first operation.
  void watch(stream_guard guard) { guard_ = std::move(guard); }
  //! With a guard, it throws if either communicator has failed. It then first waits for the aborted
  //! kernels, so that their buffers are free, but not for a device that is frozen.
  void synchronize(cudaStream_t stream) {
    auto const who = name("synchronize");
    if (!guard_) return check_cuda(cudaStreamSynchronize(stream), who, "cudaStreamSynchronize");
    auto code = cudaErrorNotReady;
    auto const is_done = [&] {
      code = cudaStreamQuery(stream);
      if (code != cudaErrorNotReady) return true;
      std::this_thread::sleep_for(poll_interval);
      return false;
    };
    try {
      for (auto const start = clock::now(); !is_done();) guard_->check(who, clock::now() - start);
      guard_->check(who, {});
    } catch (error const&) {
      for (auto const end = clock::now() + abort_time; !is_done() && clock::now() < end;) {
      }
      throw;
    }
    check_cuda(code, who, "the work on the stream");
  }

  // basic_handle calls the following functions.

  static void expect_thread(ticket) noexcept {}
  void wait(ticket number, host_context const&) {
    std::unique_lock guard(mutex_);
    await_ended(guard, number + 1);
    if (number >= ended_) std::rethrow_exception(failure_);
  }
  bool ready(ticket number) {
    std::lock_guard const guard(mutex_);
    if (number >= ended_ && failure_) std::rethrow_exception(failure_);
    return number < ended_;
  }
  void settle(ticket number) noexcept {
    std::unique_lock guard(mutex_);
    await_ended(guard, number + 1);
  }
  void abandon(ticket number) noexcept {
    abort_host("it abandoned an operation because of an exception");
    settle(number);
  }

 private:
  using clock = std::chrono::steady_clock;
  //! The caller blocks once this many operations have not ended.
  static constexpr std::size_t most_queued = 64;
  static constexpr std::chrono::microseconds poll_interval{100};
  static constexpr std::chrono::seconds abort_time{2};  // NCCL's kernels end sooner after an abort.

  struct operation {
    bool gathers = false, meets = false;
    around_own<std::byte const> send;
    around_own<std::byte> recv;
    std::vector<std::int64_t> send_counts, recv_counts;
    cuda_event written{"host_staged_communicator"};  // complete once the buffers may be accessed
    std::span<std::byte> incoming;                   // in pinned memory
    std::optional<typename Host::handle_type> handle;

    [[nodiscard]] std::size_t outgoing_bytes() const noexcept {
      return send.before.size() + send.after.size();
    }
    //! An all-gather runs in place, so its incoming bytes include this rank's block.
    [[nodiscard]] std::size_t incoming_bytes() const noexcept {
      return recv.before.size() + (gathers ? recv.own.size() : 0) + recv.after.size();
    }
    [[nodiscard]] std::size_t bytes() const noexcept { return outgoing_bytes() + incoming_bytes(); }
  };

  [[nodiscard]] operation& entry(ticket number) noexcept {
    return queue_[at(number) % most_queued];
  }
  [[nodiscard]] std::size_t capacity() const noexcept { return pinned_.size(); }
  //! Needs the mutex, and no operation may be in flight.
  //!
  //! Freeing pinned memory waits for all kernels without a timeout, and so does the constructor of
  //! a pinned_buffer. Beside NCCL's kernels, which may wait for a dead rank, it therefore keeps the
  //! old memory until the destructor.
  void grow(std::size_t bytes) {
    known_to_mpi_ = guarded_memory();
    pinned_ = {};
    if (!guard_) allocations_.clear();
    auto& added = allocations_.emplace_back(nullptr, cudaFreeHost);
    void* data = nullptr;
    check_cuda(cudaHostAlloc(&data, bytes, cudaHostAllocDefault), name("host_staged_communicator"),
               "cudaHostAlloc");
    added.reset(data);
    pinned_ = {static_cast<std::byte*>(data), bytes};
    known_to_mpi_ = guarded_memory(pinned_);
  }
  template <class F>
  void announce(F const& change) {
    std::lock_guard const guard(mutex_);
    change();
    changed_.notify_all();
  }
  void abort_host([[maybe_unused]] char const* why) noexcept {
    if constexpr (requires { host_->abort(std::string()); }) host_->abort(why);
  }

  // These functions run on the caller's thread.

  //! Waits until the first `count` operations have ended, or until the thread has failed.
  void await_ended(std::unique_lock<std::mutex>& guard, ticket count) {
    if (ended_ >= count) return;
    awaited_ = std::max(awaited_, count);
    changed_.notify_all();
    changed_.wait(guard, [&] { return ended_ >= count || failure_; });
  }
  operation& free_entry(caller who, cuda_context const& ctx) {
    expect(!is_capturing(who, ctx.stream), who,
           "a host_staged_communicator waits on the host, so it cannot be captured");
    expect_device_of(who, ctx, *this);
    auto& next = free_entry();
    next.meets = false;
    return next;
  }
  operation& free_entry() {
    lock_->await_borrower();
    std::unique_lock guard(mutex_);
    await_ended(guard, queued_ + 1 - ticket{most_queued});
    if (failure_) std::rethrow_exception(failure_);
    return entry(queued_);
  }
  ticket enqueue(caller who, cuda_context const& ctx, operation const& next) {
    if (next.send.own.data() != next.recv.own.data())
      copy(who, next.recv.own, next.send.own, ctx.stream);
    check_cuda(cudaEventRecord(next.written.get(), ctx.stream), who, "cudaEventRecord");
    return enqueue();
  }
  ticket enqueue() {
    std::lock_guard const guard(mutex_);
    if (failure_) std::rethrow_exception(failure_);
    lock_->delegate_to(thread_.get_id());
    changed_.notify_all();
    return queued_++;
  }

  static void copy(caller who, std::span<std::byte> to, std::span<std::byte const> from,
                   cudaStream_t stream) {
    if (from.empty()) return;
    check_cuda(cudaMemcpyAsync(to.data(), from.data(), from.size(), cudaMemcpyDefault, stream), who,
               "cudaMemcpyAsync");
  }

  // These functions run on the engine's thread.

  void work() noexcept {
    try {
      check_cuda(cudaSetDevice(device_), name("host_staged_communicator"), "cudaSetDevice");
      allow_calls_during_captures();
      while (advance()) {
      }
    } catch (std::exception const& e) {
      abort_host(e.what());
      fail();
    } catch (...) {
      fail();
    }
  }
  void fail() noexcept {
    try {
      if (guard_) guard_->end(std::current_exception());
    } catch (...) {  // NOLINT(bugprone-empty-catch): the caller's next wait aborts it again
    }
    for (auto& each : queue_) each.handle.reset();
    announce([&] {
      failure_ = std::current_exception();
      lock_->delegate_to({});
    });
  }
  //! Starts or ends one operation, or else pauses. Returns false once the engine is destroyed.
  bool advance() {
    std::unique_lock guard(mutex_);
    changed_.wait(guard, [&] { return ended_ < queued_ || stopping_; });
    if (stopping_) return false;
    bool const is_idle = started_ == ended_, is_awaited = awaited_ > ended_;
    if (is_idle) used_ = 0;
    bool const has_next = started_ < queued_;
    // Where old memory is kept, a margin keeps slightly larger operations from adding more.
    if (auto const bytes = has_next && is_idle ? entry(started_).bytes() : 0; bytes > capacity())
      grow(guard_ ? bytes + bytes / 4 : bytes);
    bool const next_fits = has_next && used_ + entry(started_).bytes() <= capacity();
    guard.unlock();

    if (next_fits && is_written(entry(started_), is_awaited)) {
      start(entry(started_++));
    } else if (!is_idle && has_arrived(entry(ended_), /*blocks=*/is_awaited && !next_fits)) {
      end(entry(ended_));
    } else {
      guard.lock();
      changed_.wait_for(guard, poll_interval);
    }
    return true;
  }
  [[nodiscard]] caller name_of(operation const& op) const noexcept {
    return name(op.gathers || op.meets ? "all_gather" : "exchange");
  }
  //! The guard is also asked once the bytes are there, since a failed kernel may have written them.
  [[nodiscard]] bool is_written(operation const& op, bool is_awaited) {
    auto const code = op.meets ? cudaSuccess : cudaEventQuery(op.written.get());
    if (code != cudaErrorNotReady) check_cuda(code, name_of(op), "cudaEventQuery");
    if (!guard_) return code == cudaSuccess;
    auto const now = clock::now();
    if (code == cudaSuccess || !is_awaited) stuck_since_.reset();
    guard_->check(name_of(op), now - stuck_since_.value_or(now));
    if (code != cudaSuccess && is_awaited && !stuck_since_) stuck_since_ = now;
    return code == cudaSuccess;
  }
  void finish_copies(operation const& op) const {
    check_cuda(cudaStreamSynchronize(copies_.get()), name_of(op), "cudaStreamSynchronize");
  }
  void start(operation& op) {
    if (op.meets) {
      op.incoming = {};
      std::span<std::byte const> const own = std::span(greetings_).subspan(at(rank_), 1);
      op.handle = host_->all_gather(host_context(), own, std::span(greetings_), counts(ones_));
      return;
    }
    auto const memory = pinned_.subspan(used_, op.bytes());
    used_ += memory.size();
    op.incoming = memory.last(op.incoming_bytes());
    auto const out = op.gathers ? op.incoming.subspan(op.recv.before.size(), op.recv.own.size())
                                : memory.first(op.outgoing_bytes());
    copy(name_of(op), out, op.gathers ? op.send.own : op.send.before, copies_.get());
    copy(name_of(op), out.last(op.send.after.size()), op.send.after, copies_.get());
    finish_copies(op);
    host_context const ctx;
    std::span<std::byte const> const sent = out;
    counts const sent_bytes = op.send_counts, received_bytes = op.recv_counts;
    if (op.gathers) {
      op.handle = host_->all_gather(ctx, sent, op.incoming, received_bytes);
    } else {
      op.handle = host_->exchange(ctx, sent, sent_bytes, op.incoming, received_bytes);
    }
  }
  //! Only a blocking wait is subject to the host communicator's timeout. So the timeout begins when
  //! the caller needs the result, as it does on the host.
  static bool has_arrived(operation& op, bool blocks) {
    host_context const ctx;
    if (!op.handle) return true;
    if constexpr (requires { op.handle->ready(ctx); }) blocks = blocks || op.handle->ready(ctx);
    if (blocks) op.handle->wait(ctx);
    return blocks;
  }
  void end(operation& op) {
    op.handle.reset();
    copy(name_of(op), op.recv.before, op.incoming.first(op.recv.before.size()), copies_.get());
    copy(name_of(op), op.recv.after, op.incoming.last(op.recv.after.size()), copies_.get());
    if (!op.meets) finish_copies(op);
    announce([&] {
      if (++ended_ == queued_) lock_->delegate_to({});
    });
  }

  Host* host_;
  int rank_, size_;
  int device_ = 0;
  comm_lock own_lock_;
  comm_lock* lock_ = &own_lock_;  // the host communicator's, if it has one
  cuda_stream copies_;
  // Operations take consecutive parts of this memory, which is reused once none is in flight.
  std::span<std::byte> pinned_;
  std::vector<std::unique_ptr<void, cudaError_t (*)(void*)>> allocations_;  // It is the last one.
  guarded_memory known_to_mpi_;
  std::size_t used_ = 0;
  std::array<operation, most_queued> queue_;
  ticket started_ = 0;
  // meet() all-gathers one byte per rank.
  std::vector<std::byte> greetings_ = std::vector<std::byte>(at(size_));
  std::vector<std::int64_t> ones_ = std::vector<std::int64_t>(at(size_), 1);
  std::optional<stream_guard> guard_;
  std::optional<clock::time_point> stuck_since_;  // since when an awaited operation is unwritten

  // The mutex guards the members after it, and the size of the pinned memory.
  std::mutex mutex_;
  std::condition_variable changed_;
  ticket queued_ = 0, ended_ = 0, awaited_ = 0;
  bool stopping_ = false;
  std::exception_ptr failure_;
  std::thread thread_;
};

}  // namespace scape::detail
