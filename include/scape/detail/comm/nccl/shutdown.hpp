// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Destroying and aborting NCCL communicators without blocking the caller indefinitely.

#include <cuda_runtime_api.h>
#include <nccl.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <future>
#include <mutex>
#include <thread>
#include <utility>
#include <vector>

#include <scape/detail/comm/nccl/support.hpp>
#include <scape/detail/comm/nccl/timeouts.hpp>
#include <scape/detail/comm/nccl/usage.hpp>

namespace scape::detail {

//! Calls ncclCommDestroy or ncclCommAbort on a new thread, once the communicator is not in use. The
//! thread is needed because both calls may block on CUDA graphs that only the caller can destroy,
//! and on the peers on this machine.
inline std::future<void> shut_down(ncclResult_t (*last)(ncclComm_t), ncclComm_t comm, int device,
                                   nccl_usage const& in_use = nullptr) {
  std::packaged_task<void()> task([=] {
    while (in_use && *in_use) std::this_thread::sleep_for(std::chrono::milliseconds(1));
    cudaSetDevice(device);
    last(comm);
  });
  auto ended = task.get_future();
  std::thread(std::move(task)).detach();
  return ended;
}

//! Coordinates the shutdown of the ranks from nccl_communicator::all, which one thread may close
//! one after another. ncclCommFinalize may not complete until every rank has called it. A rank that
//! closes early therefore hands its communicator to this object, whose destructor finishes them
//! all.
class nccl_siblings {
 public:
  nccl_siblings(int ranks, nccl_options const& options)
      : open_(ranks), timeout_(nccl_timeouts(options).steady) {}
  nccl_siblings(nccl_siblings const&) = delete;
  nccl_siblings& operator=(nccl_siblings const&) = delete;
  ~nccl_siblings() { finish(); }

  //! Counts a rank that has called ncclCommFinalize, and returns whether it is the last.
  bool arrive() noexcept { return --open_ == 0; }

  void adopt(ncclComm_t comm, int device) {
    std::lock_guard const lock(mutex_);
    finalizing_.push_back({comm, device, {}});
  }

 private:
  struct member {
    ncclComm_t comm;
    int device;
    std::future<void> ended;
  };

  void finish() noexcept try {
    auto const busy = [](member const& rank) { return async_state(rank.comm) == ncclInProgress; };
    // Wait only if every rank has called ncclCommFinalize, which an aborted rank never does.
    if (open_ == 0) poll_for(timeout_, [&] { return std::ranges::none_of(finalizing_, busy); });
    for (auto& rank : finalizing_) {
      bool const finalized = async_state(rank.comm) == ncclSuccess;
      rank.ended = shut_down(finalized ? ncclCommDestroy : ncclCommAbort, rank.comm, rank.device);
    }
    auto const end = std::chrono::steady_clock::now() + timeout_;
    for (auto const& rank : finalizing_) rank.ended.wait_until(end);
  } catch (...) {  // no thread can be started, so the communicators leak
    return;
  }

  std::atomic<int> open_;
  std::chrono::milliseconds timeout_;
  std::mutex mutex_;
  std::vector<member> finalizing_;
};

}  // namespace scape::detail
