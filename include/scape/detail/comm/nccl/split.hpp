// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! ncclCommSplit with a timeout. It blocks if the parent does, so it runs on a thread of its own.
//!
//! A child gets either all of its parent's settings or none, and NCCL cannot be asked for them. So
//! it inherits them only if they include non-blocking mode, on which the timeouts depend.

#include <cuda_runtime_api.h>
#include <nccl.h>

#include <chrono>
#include <future>
#include <memory>
#include <mutex>
#include <string>
#include <thread>
#include <utility>

#include <scape/context/cuda.hpp>
#include <scape/detail/comm/nccl/config.hpp>
#include <scape/detail/comm/nccl/options.hpp>
#include <scape/detail/comm/nccl/support.hpp>
#include <scape/error.hpp>

namespace scape::detail {

class nccl_split {
 public:
  //! Returns the new communicator, ready for use. `device` is the parent's.
  static ncclComm_t run(caller who, ncclComm_t parent, int device, int color, int key,
                        nccl_options const& options, std::chrono::milliseconds timeout) {
    auto const job = std::make_shared<nccl_split>();
    job->config_ = checked_config(who, options);
    bool const may_inherit = !options.config && job->config_.blocking == 0;
    std::packaged_task<ncclComm_t()> task([=] {
      check_cuda(cudaSetDevice(device), who, "cudaSetDevice");
      return job->split(who, parent, color, key, may_inherit);
    });
    auto result = task.get_future();
    std::thread worker(std::move(task));
    if (result.wait_for(timeout) == std::future_status::ready) {
      worker.join();
      return result.get();
    }
    worker.detach();
    std::lock_guard const lock(job->mutex_);
    job->abandoned_ = true;
    throw peer_error(std::string(who.operation),
                     "1 or more of the " + std::to_string(who.size) +
                         " ranks did not come within " + std::to_string(timeout.count()) + " ms",
                     -1, who.rank, who.size);
  }

 private:
  ncclComm_t split(caller who, ncclComm_t parent, int color, int key, bool may_inherit) {
    bool const inherits = may_inherit && is_nonblocking(who, parent);
    check_nccl(ncclCommSplit(parent, color, key, &child_, inherits ? nullptr : &config_), who);
    await_ready(who, parent);  // NCCL has stored the child by then
    await_ready(who, child_);
    return child_;
  }

  //! Local: an empty message from this rank to itself. Only the end of a group tells if it blocked.
  bool is_nonblocking(caller who, ncclComm_t parent) {
    relaxed_capture const relaxed;
    cuda_stream const stream;
    ncclGroupStart();
    ncclSend(nullptr, 0, ncclInt8, who.rank, parent, stream.get());
    ncclRecv(nullptr, 0, ncclInt8, who.rank, parent, stream.get());
    auto const ended = ncclGroupEnd();
    check_nccl(ended, who);
    await_ready(who, parent);
    check_cuda(cudaStreamSynchronize(stream.get()), who, "cudaStreamSynchronize");
    return ended == ncclInProgress;
  }

  void await_ready(caller who, ncclComm_t comm) {
    for (;; std::this_thread::sleep_for(std::chrono::microseconds(200))) {
      std::lock_guard const lock(mutex_);
      if (abandoned_) break;
      auto const state = async_state(comm);
      check_nccl(state, who, comm);
      if (state == ncclInProgress) continue;
      // Before 2.27 the background job is thread-local; this call joins it before the thread ends.
      int size = 0;
      check_nccl(ncclCommCount(comm, &size), who, comm);
      return;
    }
    // The parent may be gone now, but NCCL may still write to child_ and to the thread-local job.
    for (;;) std::this_thread::sleep_for(std::chrono::hours(24));
  }

  std::mutex mutex_;
  bool abandoned_ = false;
  ncclConfig_t config_ = NCCL_CONFIG_INITIALIZER;
  ncclComm_t child_ = nullptr;
};

}  // namespace scape::detail
