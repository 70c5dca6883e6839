// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! ncclCommSplit with a timeout. It blocks if the parent does, so it runs on a thread of its own.
//!
//! A child gets either all of its parent's settings or none, and NCCL cannot be asked for them. So
//! it inherits them only if they include non-blocking mode, on which the timeouts depend.
//! A child that inherits cannot get channels of its own, unless scape has made the parent.

#include <cuda_runtime_api.h>
#include <nccl.h>

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <future>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include <scape/context/cuda.hpp>
#include <scape/detail/comm/nccl/channels.hpp>
#include <scape/detail/comm/nccl/config.hpp>
#include <scape/detail/comm/nccl/machines.hpp>
#include <scape/detail/comm/nccl/options.hpp>
#include <scape/detail/comm/nccl/support.hpp>
#include <scape/detail/comm/routes.hpp>
#include <scape/error.hpp>

namespace scape::detail {

class nccl_split {
 public:
  struct outcome {
    ncclComm_t comm;
    std::optional<ncclConfig_t> requested;  //!< is empty if NCCL has copied the parent's
  };

  //! Returns the new communicator, ready for use. `device` is the parent's.
  static outcome run(caller who, ncclComm_t parent, int device, int color, int key,
                     nccl_options const& options, std::chrono::milliseconds timeout) {
    auto const job = std::make_shared<nccl_split>();
    auto const of_parent = options.config ? std::nullopt : requested_config::of(parent);
    job->config_ = of_parent ? *of_parent : checked_config(who, options);
    bool const may_inherit = !options.config && !of_parent && job->config_.blocking == 0;
    std::packaged_task<outcome()> task([=] {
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
  outcome split(caller who, ncclComm_t parent, int color, int key, bool may_inherit) {
    bool const inherits = may_inherit && is_nonblocking(who, parent);
    auto const requested = config_;
    if (who.size > nccl_batch_peers)
      config_ = with_channels(config_, needed_channels(machines_of(who, parent, color)));
    check_nccl(ncclCommSplit(parent, color, key, &child_, inherits ? nullptr : &config_), who);
    await_ready(who, parent);  // NCCL has stored the child by then
    await_ready(who, child_);
    return {child_, inherits ? std::nullopt : std::optional(requested)};
  }

  //! Collective over the parent. Returns the machines of the ranks that have this color.
  std::vector<std::uint64_t> machines_of(caller who, ncclComm_t parent, int color) {
    struct member {
      std::uint64_t color, machine;
    };
    member const own{static_cast<std::uint64_t>(color), nccl_machine()};
    std::vector<member> all(static_cast<std::size_t>(who.size));
    all[static_cast<std::size_t>(who.rank)] = own;
    relaxed_capture const relaxed;
    cuda_stream const stream;
    auto memory = std::make_unique<device_buffer>(all.size() * sizeof(own));
    auto const sums = memory->bytes();
    auto const copy = [&](void* to, void const* from) {
      check_cuda(cudaMemcpyAsync(to, from, sums.size(), cudaMemcpyDefault, stream.get()), who,
                 "cudaMemcpyAsync");
      stream.synchronize();
    };
    copy(sums.data(), all.data());
    try {
      await_ready(who, parent);  // does not return after the timeout
      // A sum with zeros opens fewer connections than an all-gather.
      check_nccl(ncclAllReduce(sums.data(), sums.data(), sums.size() / sizeof(std::uint64_t),
                               ncclUint64, ncclSum, parent, stream.get()),
                 who);
      await_ready(who, parent);
      await_ready(who, parent, stream.get());
    } catch (...) {
      // It is leaked, because cudaFree would wait until the owner aborts the parent.
      [[maybe_unused]] auto const* const leaked = memory.release();
      throw;
    }
    copy(all.data(), sums.data());
    memory.reset();
    await_ready(who, parent);  // cudaFree may have outlasted the timeout
    std::vector<std::uint64_t> machines;
    for (auto const& other : all)
      if (other.color == own.color) machines.push_back(other.machine);
    return machines;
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

  //! Also waits for the work on `stream`, if there is one.
  void await_ready(caller who, ncclComm_t comm, cudaStream_t stream = nullptr) {
    for (;; std::this_thread::sleep_for(std::chrono::microseconds(200))) {
      std::lock_guard const lock(mutex_);
      if (abandoned_) break;
      auto const state = async_state(comm);
      check_nccl(state, who, comm);
      if (state == ncclInProgress) continue;
      if (stream != nullptr && state_of(cudaStreamQuery, stream) == cudaErrorNotReady) continue;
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
