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
#include <atomic>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <functional>
#include <future>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include <scape/context/cuda.hpp>
#include <scape/detail/base/xxh64.hpp>
#include <scape/detail/comm/extensions.hpp>
#include <scape/detail/comm/long_wait.hpp>
#include <scape/detail/comm/nccl/abort_notice.hpp>
#include <scape/detail/comm/nccl/channels.hpp>
#include <scape/detail/comm/nccl/config.hpp>
#include <scape/detail/comm/nccl/options.hpp>
#include <scape/detail/comm/nccl/progress.hpp>
#include <scape/detail/comm/nccl/shutdown.hpp>
#include <scape/detail/comm/nccl/split.hpp>
#include <scape/detail/comm/nccl/support.hpp>
#include <scape/detail/comm/nccl/survey.hpp>
#include <scape/detail/comm/nccl/timeouts.hpp>
#include <scape/detail/comm/nccl/usage.hpp>
#include <scape/detail/comm/routes.hpp>
#include <scape/detail/comm/stream_guard.hpp>
#include <scape/detail/comm/typed_call.hpp>
#include <scape/detail/cuda/failure_flag.hpp>
#include <scape/error.hpp>

namespace scape::detail {

class nccl_engine {
 public:
  //! Begins to make rank `rank` of `size` on the current device; `await_peers` completes it.
  nccl_engine(ncclUniqueId const& id, int rank, int size, nccl_options const& options,
              std::shared_ptr<nccl_siblings> siblings = nullptr)
      : owner_(true), rank_(rank), size_(size), timeouts_(options), siblings_(std::move(siblings)) {
    caller const who = name("nccl_communicator");
    if (auto const version = nccl_version(); version < nccl_nonblocking_version) {
      throw nccl_error(who, ncclInvalidUsage,
                       "creating a communicator needs NCCL 2.27 or later, found 2." +
                           std::to_string(version / 100 % 100) +
                           "; create it with NCCL and adopt it with nccl_communicator_ref");
    }
    auto const requested = checked_config(who, options);
    // A split that shares its parent's resources cannot have more channels, so such a parent gets
    // them in advance, as if each rank had a distant machine.
    bool const in_advance = !siblings_ && requested.splitShare == 1;
    auto config = in_advance ? with_channels(requested, needed_channels(size, 1)) : requested;
    chooses_channels_ = size > nccl_batch_peers && config.minCTAs == NCCL_CONFIG_UNDEF_INT;
    if (siblings_) last_operation_.emplace(who);
    check_cuda(cudaGetDevice(&device_), who, "cudaGetDevice");
    fault_flags::instance().forget_undelivered(device_);
    xxh64 hash;
    hash.add(std::as_bytes(std::span(&id, 1)));
    share_aborts(hash.value());
    check_nccl(ncclCommInitRankConfig(&comm_, size, id, rank, &config), who);
    record(requested);
  }

  //! Uses somebody else's communicator of the current device.
  nccl_engine(ncclComm_t comm, nccl_options const& options) : owner_(false), timeouts_(options) {
    expect(!options.config, "nccl_communicator_ref",
           "nccl_options::config cannot change an existing communicator; pass it to "
           "ncclCommInitRankConfig, or use nccl_communicator::split");
    attach("nccl_communicator_ref", comm);
    fault_flags::instance().forget_undelivered(device_);
  }

  //! Splits a communicator of the current device, and owns the result. See nccl_split::run.
  nccl_engine(ncclComm_t parent, int color, int key, nccl_options const& options,
              std::optional<rank_survey> const& found = std::nullopt)
      : owner_(true), timeouts_(options) {
    constexpr auto operation = "nccl_communicator::split";
    expect(parent != nullptr, operation, "the parent communicator is null");
    expect(color >= 0, operation, "the color is negative; every rank must join a group");
    poll_for(timeouts_.startup, [&] { return async_state(parent) != ncclInProgress; });
    attach(operation, parent);
    auto const child = nccl_split::run(name(operation), parent, device_, color, key, options,
                                       timeouts_.startup, found);
    attach(operation, child.comm);
    if (child.requested) record(*child.requested);
    has_spare_channels_ = child.has_spare_channels;
    fault_flags::instance().forget_undelivered(device_);
  }

  nccl_engine(nccl_engine const&) = delete;
  nccl_engine& operator=(nccl_engine const&) = delete;

  ~nccl_engine() {
    if (!owner_) return;
    try {
      if (std::uncaught_exceptions() > exceptions_) abort("an exception destroyed it");
      if (*in_use_) abort("it was destroyed in an open nccl_group");
      close();
    } catch (...) {  // it is closed or aborted by now
    }
    siblings_.reset();
    if (ended_.valid() && !*in_use_) ended_.wait_for(timeouts_.steady);
  }

  [[nodiscard]] int rank() const noexcept { return rank_; }
  [[nodiscard]] int size() const noexcept { return size_; }
  [[nodiscard]] int device() const noexcept { return device_; }
  [[nodiscard]] bool has_spare_channels() const noexcept { return has_spare_channels_; }
  [[nodiscard]] caller name(std::string_view operation) const noexcept {
    return {operation, rank_, size_};
  }

  [[nodiscard]] ncclComm_t native_handle() {
    std::lock_guard const lock(mutex_);
    return comm_;
  }

  //! Allocated on first use, since that may page-lock memory.
  [[nodiscard]] int const* failure_flag() {
    std::lock_guard const lock(mutex_);
    if (!flag_) {
      device_scope const scope(name("failure_flag"), device_);
      flag_.emplace(name("failure_flag"));
      if (failure_) flag_->raise();
    }
    return flag_->get();
  }

  //! Joins the ranks in this process that pass the same name, unless the communicator is borrowed.
  void share_aborts(std::uint64_t communicator) {
    std::lock_guard const lock(mutex_);
    if (owner_ && !aborts_) aborts_ = abort_notice::of(communicator);
  }
  //! Waits also end if `other` fails, whose stuck collective may hold up their stream.
  void watch(nccl_engine const& other) { watched_.emplace_back(other.self_); }
  //! Lets a communicator of another kind fail together with this one.
  [[nodiscard]] stream_guard guard() const {
    std::weak_ptr<nccl_engine*> const weak = self_;
    return {[weak](caller who, std::chrono::steady_clock::duration waited) {
              if (auto const self = weak.lock()) (*self)->check_wait(who, waited);
            },
            [weak](std::exception_ptr const& failure) {
              if (auto const self = weak.lock()) (*self)->end(failure);
            }};
  }
  //! The next operation does not count among those by which the caller is ahead of the device.
  void continue_operation() noexcept { continues_ = true; }

  //! Returns when all ranks have come.
  void await_peers() {
    await_taken_up(name("nccl_communicator"),
                   "1 or more of the " + std::to_string(size_) + " ranks did not come");
  }

  //! Collective, after await_peers(). NCCL fixes the channels before the latency can be measured.
  //! If that calls for more, this returns a copy of the communicator that has them, and else null.
  [[nodiscard]] std::unique_ptr<nccl_engine> with_more_channels(nccl_options const& options) {
    if (!chooses_channels_) return nullptr;
    caller const who = name("nccl_communicator");
    auto const sum = [&](std::span<std::uint64_t> words, cudaStream_t stream) {
      start(who, call_kind::all_reduce, {stream, {}}, [&](ncclComm_t comm) {
        return ncclAllReduce(words.data(), words.data(), words.size(), ncclUint64, ncclSum, comm,
                             stream);
      });
      synchronize(who, "1 or more ranks did not connect", stream);
      forget_used_kinds();
    };
    auto const found = survey_ranks(who, 0, sum);
    if (needed_channels(found) <= nccl_least_channels) return nullptr;
    auto copy = std::make_unique<nccl_engine>(native_handle(), 0, rank_, options, found);
    copy->aborts_ = aborts_;
    return copy;
  }

  //! Makes the NCCL calls of call(ncclComm_t) -> ncclResult_t; returns when they are enqueued.
  template <class Call>
  void start(caller who, call_kind kind, cuda_context const& ctx, Call const& call) try {
    auto const stream = ctx.stream;
    expect_device_of(who, ctx, *this);
    expect(stream != cudaStreamPerThread, who,
           "NCCL's own threads would take cudaStreamPerThread for theirs; make a stream");
    // NCCL would take an invalidated capture for a failure of the communicator.
    bool const captured = is_capturing(who, stream);
    await_taken_up(who);  // what an nccl_group has left
    if (!std::exchange(continues_, false) && !captured) pace(who, stream);
    progress_.note_use(kind);
    invoke(who, call);
    await_taken_up(who);
    std::lock_guard const lock(mutex_);
    if (!captured) last_stream_ = stream;
    mark_last_operation(who, stream);
  } catch (cuda_error const&) {
    rethrow_cuda_error();
  }

  //! Work on ctx.stream from now on runs after all that is on `stream` now.
  void wait(cudaStream_t stream, cuda_context const& ctx) try {
    caller const who = name("wait");
    await_taken_up(who);
    std::lock_guard const lock(mutex_);
    usable();
    mark_last_operation(who, stream);  // in a group, `start` marked it too early
    if (stream != ctx.stream) event_->order(who, stream, ctx.stream);
  } catch (cuda_error const&) {
    rethrow_cuda_error();
  }
  //! Whether all that was started on the stream is done.
  [[nodiscard]] bool ready(cudaStream_t stream) try {
    caller const who = name("ready");
    expect_no_capture(who, stream);
    if (!taken_up(who)) return false;
    auto const work = state_of(cudaStreamQuery, stream);
    if (work == cudaErrorNotReady) {
      expect_no_abort(who);
      return false;
    }
    check_cuda(work, who, "the work on the stream");
    return taken_up(who);  // a collective that failed has ended too
  } catch (cuda_error const&) {
    rethrow_cuda_error();
  }
  static void expect_thread(cudaStream_t) noexcept {}  // any may wait
  static void settle(cudaStream_t) noexcept {}
  //! Before the memory of the operation goes, which may wait for it.
  void abandon(cudaStream_t) noexcept try {
    abort("an exception destroyed an operation");
  } catch (...) {  // no thread can be started
  }

  void check() {
    taken_up(name("check"));
    expect_no_abort(name("check"));
  }

  void synchronize(cudaStream_t stream) {
    synchronize(name("synchronize"), "the work on the stream was not done", stream);
  }
  void synchronize(caller who, std::string_view late, cudaStream_t stream) try {
    expect_no_capture(who, stream);
    auto work = cudaErrorNotReady;
    auto const done = [&] {
      return (work = state_of(cudaStreamQuery, stream)) != cudaErrorNotReady;
    };
    try {
      await_taken_up(who);
      // A collective that fails may end as well: hence the second look at the communicator.
      await(who, late, device_timeout(), [&] { return taken_up(who) && done() && taken_up(who); });
    } catch (error const&) {
      // Aborted collectives end soon, and the buffers are free.
      if (owner_) poll_for(timeouts_.steady, done);
      throw;
    }
    check_cuda(work, who, "the work on the stream");
    progress_.end_startup();
  } catch (cuda_error const&) {
    rethrow_cuda_error();
  }

  //! The next operation of each kind gets the start-up timeout again.
  void forget_used_kinds() noexcept { progress_.forget_used_kinds(); }

  //! Local. A refusal does not end the communicator.
  void register_memory(caller who, std::span<std::byte> memory) {
    await_taken_up(who);
    std::lock_guard const lock(mutex_);
    registered_.reserve(registered_.size() + 1);
    void* handle = nullptr;
    check_nccl(ncclCommRegister(usable(), memory.data(), memory.size(), &handle), who, comm_);
    if (handle == nullptr) {
      throw nccl_error(who, ncclInvalidUsage,
                       "NCCL skipped the registration; unset NCCL_LOCAL_REGISTER and "
                       "NCCL_P2P_USE_CUDA_MEMCPY, or register_memory");
    }
    registered_.push_back({memory, handle});
  }
  [[nodiscard]] bool is_registered(void const* address) {
    std::lock_guard const lock(mutex_);
    std::less<void const*> const less;
    return std::ranges::any_of(registered_, [&](registered_range const& r) {
      return !less(address, r.memory.data()) && less(address, r.memory.data() + r.memory.size());
    });
  }
  //! Returns when NCCL's threads have enqueued what was started, or the communicator has ended.
  void await_launches() noexcept try {
    await_taken_up(name("nccl_communicator"));
  } catch (...) {  // the next operation reports it
    if (ended_.valid()) ended_.wait_for(timeouts_.steady);
  }
  //! No operation may use the memory any more. After a failure NCCL is not called: the owner may
  //! have aborted the communicator, which releases all registrations.
  void deregister_memory(std::span<std::byte> memory) noexcept {
    std::lock_guard const lock(mutex_);
    auto const found = std::ranges::find(registered_, memory.data(),
                                         [](registered_range const& r) { return r.memory.data(); });
    if (!failure_ && comm_ != nullptr) ncclCommDeregister(comm_, found->handle);
    registered_.erase(found);
  }

  void abort(std::string const& why) {
    end(std::make_exception_ptr(nccl_error(name("abort"), ncclInvalidUsage, why)));
  }

  void close() {
    if (!owner_ || is_closed()) return;
    caller const who = name("close");
    expect(!*in_use_, who, "an nccl_group is open; end it first");
    watched_.clear();
    await_taken_up(who);
    // A blocking communicator is finalized by ncclCommDestroy, which runs on another thread.
    bool const blocking = nccl_version() < nccl_nonblocking_version;
    bool const destroy = blocking || finalize(who);
    std::unique_lock lock(mutex_);
    usable();
    if (destroy) {
      give_up(ncclCommDestroy);
    } else {
      event_.reset();
      requested_.reset();
      siblings_->adopt(std::exchange(comm_, nullptr), device_);
    }
    auto const ended = std::move(ended_);
    lock.unlock();
    siblings_.reset();
    if (blocking) {
      await(who, not_ready, device_timeout(),
            [&] { return ended.wait_for(std::chrono::seconds(0)) == std::future_status::ready; });
    } else if (destroy) {
      ended.wait_for(timeouts_.steady);
    }
  }

 private:
  static constexpr char const* not_ready =
      "a rank is late or gone, or a graph holds operations: NCCL was not ready";

  void attach(caller who, ncclComm_t comm) {
    check_nccl(ncclCommUserRank(comm, &rank_), who);
    check_nccl(ncclCommCount(comm, &size_), who);
    check_nccl(ncclCommCuDevice(comm, &device_), who);
    expect_device_of(name(who.operation), *this);
    comm_ = comm;
  }

  void record(ncclConfig_t const& requested) {
    if (size_ > nccl_batch_peers) requested_.emplace(comm_, requested);
  }

  //! Runs call(ncclComm_t) without the mutex, because it may block.
  template <class Call>
  void invoke(caller who, Call const& call) {
    std::unique_lock lock(mutex_);
    auto const comm = usable();
    open_nccl_groups::acquire(in_use_);
    lock.unlock();
    auto const code = call(comm);
    open_nccl_groups::release(in_use_);
    expect_success(who, code);
  }

  //! Lets the caller get no more than some operations ahead of the device: a full queue would block
  //! it for as long as a peer is gone.
  void pace(caller who, cudaStream_t stream) {
    auto const& event = progress_.next_event();
    await(who, "an earlier operation was not done", device_timeout(),
          [&] { return taken_up(who) && nccl_progress::reached(event); });
    check_cuda(cudaEventRecord(event.get(), stream), who, "cudaEventRecord");
  }

  [[nodiscard]] std::chrono::milliseconds device_timeout() const noexcept {
    return progress_.in_startup() ? std::max(timeouts_.startup, timeouts_.steady)
                                  : timeouts_.steady;
  }

  //! NCCL runs a communicator's operations in order, so one event covers all. With the mutex.
  void mark_last_operation(caller who, cudaStream_t stream) {
    if (!last_operation_ || stream != last_stream_ || is_capturing(who, stream)) return;
    check_cuda(cudaEventRecord(last_operation_->get(), stream), who, "cudaEventRecord");
  }

  //! Returns whether finalizing is complete. While a sibling is open it may be unable to complete,
  //! so only this rank's operations are awaited.
  bool finalize(caller who) {
    invoke(who, ncclCommFinalize);
    bool const early = siblings_ && !siblings_->arrive();
    await(who, not_ready, device_timeout(),
          [&] { return taken_up(who) || (early && nccl_progress::reached(*last_operation_)); });
    return taken_up(who);
  }

  //! Polls until done(). Fails if the device reaches no further operation for `timeout`.
  template <class Done>
  void await(caller who, std::string_view late, std::chrono::milliseconds timeout,
             Done const& done) {
    auto const progress = [&] { return progress_.reached_count(); };
    long_wait watch(who);
    auto const ended = [&] {
      if (done()) return true;
      expect_no_abort(who);
      check_watched(who);
      // NCCL does not tell whose message is missing.
      watch.check([&] { return size_ == 2 ? std::vector{1 - rank_} : std::vector<int>(); });
      return false;
    };
    if (poll_while_progressing(timeout, ended, progress)) return watch.end();
    blame_peer(who, std::string(late) + " within " + std::to_string(timeout.count()) + " ms");
  }
  void expect_no_abort(caller who) {
    auto const peer = aborts_ ? aborts_->aborted_rank() : -1;
    if (peer >= 0) blame_peer(who, "rank " + std::to_string(peer) + " has aborted");
  }
  //! Checks another communicator's wait for a stream on which this one's kernels run.
  void check_wait(caller who, std::chrono::steady_clock::duration waited) {
    if (is_closed()) return;
    check();
    if (auto const timeout = device_timeout(); waited > timeout) {
      blame_peer(name(who.operation),
                 concat({"this rank's GPU, or one that it waits for, made no progress within ",
                         timeout.count(), " ms"}));
    }
  }
  void check_watched(caller who) try {
    for (auto const& each : watched_) {
      if (auto const other = each.lock(); other && !(*other)->is_closed()) (*other)->check();
    }
  } catch (peer_error const& e) {
    fail(who, std::make_exception_ptr(other_level_error(e)));
  } catch (error const&) {
    fail(who, std::current_exception());
  }
  [[noreturn]] void blame_peer(caller who, std::string const& text) {
    fail(who,
         std::make_exception_ptr(peer_error(std::string(who.operation), text, -1, rank_, size_)));
  }

  //! NCCL may open connections in any call, for example for a new message size.
  void await_taken_up(caller who, std::string_view late = not_ready) {
    await(who, late, timeouts_.startup, [&] { return taken_up(who); });
  }

  //! Whether NCCL has enqueued everything that was started. Throws if the communicator has failed.
  bool taken_up(caller who) {
    std::lock_guard const lock(mutex_);
    auto const comm = usable();
    if (*in_use_) return true;  // it was ready when that call or group began
    auto const state = async_state(comm);
    expect_success(who, state);
    if (flag_ && flag_->is_raised()) blame_peer(who, device_failure_flag::bad_seal);
    return state == ncclSuccess;
  }

  [[nodiscard]] bool is_closed() {
    std::lock_guard const lock(mutex_);
    return comm_ == nullptr && !failure_;
  }

  //! Throws if the communicator has failed or is closed. With the mutex.
  ncclComm_t usable() const {
    if (failure_) std::rethrow_exception(failure_);
    expect(comm_ != nullptr, name("nccl_communicator"), "the communicator is closed");
    return comm_;
  }

  //! With the mutex.
  void give_up(ncclResult_t (*last)(ncclComm_t)) {
    event_.reset();  // it may hold captured operations
    requested_.reset();
    ended_ = shut_down(last, std::exchange(comm_, nullptr), device_, in_use_);
  }

  void expect_success(caller who, ncclResult_t code) {
    std::lock_guard const lock(mutex_);
    try {
      check_nccl(code, who, comm_);
    } catch (error const&) {
      fail(who, std::current_exception());
    }
  }

  //! In a handler. Ends the communicator if the device has failed, and not for a refused call.
  [[noreturn]] void rethrow_cuda_error() {
    if (progress_.device_fault() != cudaSuccess) end(std::current_exception());
    throw;
  }

  //! A fault of this rank's device stalls or ends its peers too, so it is the error to report.
  [[noreturn]] void fail(caller who, std::exception_ptr failure) {
    try {
      check_cuda(progress_.device_fault(), who, "this rank's device has failed");
    } catch (cuda_error const&) {
      failure = std::current_exception();
    }
    end(failure);
    std::rethrow_exception(failure_ ? failure_ : failure);
  }

  //! The first failure ends the communicator: every later call throws it again.
  void end(std::exception_ptr const& failure) {
    std::lock_guard const lock(mutex_);
    if (failure_ || comm_ == nullptr) return;
    failure_ = failure;
    if (flag_) flag_->raise();  // first, so that kernels after an aborted collective see it
    if (aborts_) aborts_->post(rank_);
    if (owner_) give_up(ncclCommAbort);
  }

  struct registered_range {
    std::span<std::byte> memory;
    void* handle;
  };

  // Of comm_, event_, failure_, flag_, ended_, registered_ and last_stream_.
  std::recursive_mutex mutex_;
  ncclComm_t comm_ = nullptr;
  std::optional<requested_config> requested_;
  std::exception_ptr failure_;
  std::optional<device_failure_flag> flag_;
  std::future<void> ended_;
  std::vector<registered_range> registered_;
  bool owner_;
  int rank_ = 0;
  int size_ = 0;
  int device_ = 0;
  int exceptions_ = std::uncaught_exceptions();
  nccl_timeouts timeouts_;
  nccl_usage in_use_ = std::make_shared<std::atomic<bool>>(false);
  std::shared_ptr<nccl_siblings> siblings_;
  std::shared_ptr<abort_notice> aborts_;
  std::shared_ptr<nccl_engine*> self_ = std::make_shared<nccl_engine*>(this);
  std::vector<std::weak_ptr<nccl_engine*>> watched_;
  std::optional<cuda_event> last_operation_;  // only with siblings
  cudaStream_t last_stream_ = nullptr;
  std::optional<cuda_event> event_{"nccl_communicator"};
  nccl_progress progress_;
  bool continues_ = false;
  bool chooses_channels_ = false;
  bool has_spare_channels_ = false;
};

}  // namespace scape::detail
