// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! One rank of an NCCL communicator: its deadline, its failure, its end.
//!
//! The communicators that scape makes do not block: NCCL takes a call up in the background, and
//! whoever made it asks, with the deadline, until that is done. So no call hangs on a peer that
//! never comes.

#include <cuda_runtime_api.h>
#include <nccl.h>

#include <algorithm>
#include <array>
#include <chrono>
#include <cstddef>
#include <exception>
#include <future>
#include <mutex>
#include <optional>
#include <string>
#include <string_view>
#include <thread>
#include <utility>

#include <scape/context/cuda.hpp>
#include <scape/detail/nccl/failure_flag.hpp>
#include <scape/detail/nccl/support.hpp>
#include <scape/error.hpp>

namespace scape {

struct nccl_options {
  //! How long a rank waits for the others to come or to do their part of an operation; more than
  //! the device takes for a step.
  std::chrono::milliseconds deadline = std::chrono::seconds(60);
};

namespace detail {

class nccl_engine {
 public:
  //! Begins to make rank `rank` of `size` on the current device; `await_peers` completes it.
  nccl_engine(ncclUniqueId const& id, int rank, int size, nccl_options const& options)
      : owner_(true), rank_(rank), size_(size), deadline_(checked(options)) {
    caller const who = name("nccl_communicator");
    check_cuda(cudaGetDevice(&device_), who, "cudaGetDevice");
    fault_flags::instance().forget_undelivered(device_);
    ncclConfig_t config = NCCL_CONFIG_INITIALIZER;
    config.blocking = 0;
    check_nccl(ncclCommInitRankConfig(&comm_, size, id, rank, &config), who);
  }

  //! Uses somebody else's communicator of the current device.
  nccl_engine(ncclComm_t comm, nccl_options const& options)
      : comm_(comm), owner_(false), deadline_(checked(options)) {
    caller const who = "nccl_communicator_ref";
    check_nccl(ncclCommUserRank(comm, &rank_), who);
    check_nccl(ncclCommCount(comm, &size_), who);
    check_nccl(ncclCommCuDevice(comm, &device_), who);
    expect_device_of(name(who.operation), *this);
    fault_flags::instance().forget_undelivered(device_);
  }

  nccl_engine(nccl_engine const&) = delete;
  nccl_engine& operator=(nccl_engine const&) = delete;

  ~nccl_engine() {
    if (!owner_) return;
    try {
      if (std::uncaught_exceptions() > exceptions_) abort("an exception destroyed it");
      close();
    } catch (...) {  // it is closed or aborted by now
    }
    if (ended_.valid()) ended_.wait_for(deadline_);
  }

  [[nodiscard]] int rank() const noexcept { return rank_; }
  [[nodiscard]] int size() const noexcept { return size_; }
  [[nodiscard]] int device() const noexcept { return device_; }
  [[nodiscard]] caller name(std::string_view operation) const noexcept {
    return {operation, rank_, size_};
  }

  [[nodiscard]] ncclComm_t native_handle() {
    std::lock_guard const lock(mutex_);
    return comm_;
  }

  //! Allocated on first use: freeing device memory waits for the device, which others are spared.
  [[nodiscard]] int const* failure_flag() {
    std::lock_guard const lock(mutex_);
    if (!flag_) {
      device_scope const scope(name("failure_flag"), device_);
      flag_.emplace(name("failure_flag"));
      if (failure_) raise_flag();
    }
    return flag_->get();
  }

  //! Returns when all ranks have come.
  void await_peers() {
    await_taken_up(name("nccl_communicator"),
                   "1 or more of the " + std::to_string(size_) + " ranks did not come");
  }

  //! Lets the caller get no more than some operations ahead of the device: a full queue would block
  //! it for as long as a peer is gone, and the deadline would have to cover many steps.
  void pace(caller who, cudaStream_t stream) {
    auto const event = recent_[started_++ % recent_.size()].get();
    await(who, "an earlier operation was not done",
          [&] { return taken_up(who) && state_of(cudaEventQuery, event) != cudaErrorNotReady; });
    check_cuda(cudaEventRecord(event, stream), who, "cudaEventRecord");
  }

  //! Makes the NCCL calls of call(ncclComm_t) -> ncclResult_t; returns when they are enqueued.
  template <class Call>
  void start(caller who, Call const& call) {
    await_taken_up(who);  // what an nccl_group has left
    {
      std::unique_lock lock(mutex_);
      auto const comm = usable();
      if (!owner_) lock.unlock();  // it may block, and nobody here takes it away
      expect_success(who, call(comm));
    }
    await_taken_up(who);
  }

  //! Work on ctx.stream from now on runs after all that is on `stream` now.
  void wait(cudaStream_t stream, cuda_context const& ctx) {
    caller const who = name("wait");
    await_taken_up(who);
    std::lock_guard const lock(mutex_);
    usable();
    if (stream != ctx.stream) event_->order(who, stream, ctx.stream);
  }
  //! Whether all that was started on the stream is done.
  [[nodiscard]] bool ready(cudaStream_t stream) {
    caller const who = name("ready");
    expect_no_capture(who, stream);
    if (!taken_up(who)) return false;
    auto const work = state_of(cudaStreamQuery, stream);
    if (work == cudaErrorNotReady) return false;
    check_cuda(work, who, "the work on the stream");
    return taken_up(who);  // a collective that failed has ended too
  }
  static void expect_thread(cudaStream_t) noexcept {}  // any may wait
  static void settle(cudaStream_t) noexcept {}
  //! Before the memory of the operation goes, which may wait for it.
  void abandon(cudaStream_t) noexcept try {
    abort("an exception destroyed an operation");
  } catch (...) {  // no thread can be started
  }

  void check() { taken_up(name("check")); }

  void synchronize(cudaStream_t stream) {
    caller const who = name("synchronize");
    expect_no_capture(who, stream);
    auto work = cudaErrorNotReady;
    auto const done = [&] {
      return (work = state_of(cudaStreamQuery, stream)) != cudaErrorNotReady;
    };
    try {
      // A collective that fails may end as well: hence the second look at the communicator.
      await(who, "the work on the stream was not done",
            [&] { return taken_up(who) && done() && taken_up(who); });
    } catch (error const&) {
      if (owner_) poll(done);  // aborted collectives end soon, and the buffers are free
      throw;
    }
    check_cuda(work, who, "the work on the stream");
  }

  void abort(std::string const& why) {
    end(std::make_exception_ptr(nccl_error(name("abort"), ncclInvalidUsage, why)));
  }

  void close() {
    if (!owner_) return;
    caller const who = name("close");
    start(who, ncclCommFinalize);
    std::unique_lock lock(mutex_);
    usable();
    give_up(ncclCommDestroy);
    auto const ended = std::move(ended_);
    lock.unlock();
    ended.wait_for(deadline_);
  }

 private:
  static std::chrono::milliseconds checked(nccl_options const& options) {
    expect(options.deadline.count() >= 0, "nccl_communicator", "the deadline is negative");
    return std::min<std::chrono::milliseconds>(options.deadline, std::chrono::hours(24 * 365));
  }

  //! Asks until done() or the deadline; false if that came first. At first without a pause.
  template <class Done>
  bool poll(Done const& done) const {
    using namespace std::chrono;
    auto const begin = steady_clock::now();
    for (int round = 0; !done(); ++round) {
      if (floor<milliseconds>(steady_clock::now() - begin) >= deadline_) return false;
      if (round >= 1000) std::this_thread::sleep_for(microseconds(50));
    }
    return true;
  }

  //! Asks until done(). Fails at the deadline.
  template <class Done>
  void await(caller who, std::string_view late, Done const& done) {
    if (poll(done)) return;
    auto const text = std::string(late) + " within " + std::to_string(deadline_.count()) + " ms";
    fail(std::make_exception_ptr(peer_error(std::string(who.operation), text, -1, rank_, size_)));
  }

  void await_taken_up(
      caller who, std::string_view late =
                      "a rank is late or gone, or a graph holds operations: NCCL was not ready") {
    await(who, late, [&] { return taken_up(who); });
  }

  //! Whether NCCL has enqueued everything that was started. Throws if the communicator has failed.
  bool taken_up(caller who) {
    std::lock_guard const lock(mutex_);
    auto state = ncclInternalError;
    ncclCommGetAsyncError(usable(), &state);
    expect_success(who, state);
    return state == ncclSuccess;
  }

  //! Throws if the communicator has failed or is closed. With the mutex.
  ncclComm_t usable() const {
    if (failure_) std::rethrow_exception(failure_);
    expect(comm_ != nullptr, name("nccl_communicator"), "the communicator is closed");
    return comm_;
  }

  //! With the mutex. NCCL may wait until no graph holds operations, which only the caller can
  //! destroy, and until the peers on this machine end theirs: hence the thread.
  void give_up(ncclResult_t (*last)(ncclComm_t)) {
    event_.reset();  // it may hold captured operations
    std::packaged_task<void()> task([last, comm = std::exchange(comm_, nullptr), device = device_] {
      cudaSetDevice(device);
      last(comm);
    });
    ended_ = task.get_future();
    std::thread(std::move(task)).detach();
  }

  void expect_success(caller who, ncclResult_t code) {
    std::lock_guard const lock(mutex_);
    try {
      check_nccl(code, who, comm_);
    } catch (error const&) {
      fail(std::current_exception());
    }
  }

  [[noreturn]] void fail(std::exception_ptr const& failure) {
    end(failure);
    std::rethrow_exception(failure_);
  }

  //! The first failure ends the communicator: every later call throws it again.
  void end(std::exception_ptr const& failure) {
    std::lock_guard const lock(mutex_);
    if (failure_ || comm_ == nullptr) return;
    failure_ = failure;
    if (flag_) raise_flag();  // first, so that kernels after an aborted collective see it
    if (owner_) give_up(ncclCommAbort);
  }

  void raise_flag() noexcept try {
    device_scope const scope(name("failure_flag"), device_);
    flag_->raise();
    poll([&] { return flag_->written(); });
  } catch (error const&) {  // the device is lost, and its kernels with it
  }

  std::recursive_mutex mutex_;  // of comm_, event_, failure_, flag_ and ended_
  ncclComm_t comm_ = nullptr;
  std::exception_ptr failure_;
  std::optional<device_failure_flag> flag_;
  std::future<void> ended_;
  bool owner_;
  int rank_ = 0;
  int size_ = 0;
  int device_ = 0;
  int exceptions_ = std::uncaught_exceptions();
  std::chrono::milliseconds deadline_;
  std::optional<cuda_event> event_{"nccl_communicator"};
  std::array<cuda_event, 16> recent_;
  std::size_t started_ = 0;
};

}  // namespace detail
}  // namespace scape
