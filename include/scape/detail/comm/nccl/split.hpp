// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! ncclCommSplit with a timeout. The call blocks if the parent communicator is in blocking mode, so
//! it runs on a separate thread.
//!
//! A child communicator inherits either all of its parent's settings or none, and NCCL offers no
//! way to query them. The timeouts need non-blocking mode, so a child inherits only from a
//! non-blocking parent. An inheriting child cannot get its own number of channels, unless scape
//! created the parent and therefore knows its settings.

#include <cuda_runtime_api.h>
#include <nccl.h>

#include <chrono>
#include <cstdint>
#include <future>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <thread>
#include <utility>

#include <scape/context/cuda.hpp>
#include <scape/detail/comm/nccl/channels.hpp>
#include <scape/detail/comm/nccl/config.hpp>
#include <scape/detail/comm/nccl/options.hpp>
#include <scape/detail/comm/nccl/support.hpp>
#include <scape/detail/comm/nccl/survey.hpp>
#include <scape/detail/comm/routes.hpp>
#include <scape/error.hpp>

namespace scape::detail {

class nccl_split {
 public:
  struct outcome {
    ncclComm_t comm;
    //! The child's config before scape raised minCTAs; empty if the child inherited its parent's
    //! config.
    std::optional<ncclConfig_t> requested;
    bool has_spare_channels;  //!< whether scape has added channels that a delay makes needless
  };

  //! Returns the new communicator, ready for use. `device` is the parent's. `found` chooses the
  //! channels. All ranks give it or none, in which case they survey the parent.
  static outcome run(caller who, ncclComm_t parent, int device, int color, int key,
                     nccl_options const& options, std::chrono::milliseconds timeout,
                     std::optional<rank_survey> const& found) {
    auto const job = std::make_shared<nccl_split>();
    auto const of_parent = options.config ? std::nullopt : requested_config::of(parent);
    job->config_ = of_parent ? *of_parent : checked_config(who, options);
    bool const may_inherit = !options.config && !of_parent && job->config_.blocking == 0;
    std::packaged_task<outcome()> task([=] {
      check_cuda(cudaSetDevice(device), who, "cudaSetDevice");
      return job->split(who, parent, color, key, may_inherit, found);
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
  outcome split(caller who, ncclComm_t parent, int color, int key, bool may_inherit,
                std::optional<rank_survey> found) {
    bool const inherits = may_inherit && is_nonblocking(who, parent);
    auto const requested = config_;
    if (!found && who.size > nccl_batch_peers) found = survey(who, parent, color);
    if (found) config_ = with_channels(config_, needed_channels(*found));
    bool const is_spare = found && !inherits && config_.minCTAs != requested.minCTAs &&
                          needed_channels(*found, /*is_delayed=*/true) <= nccl_least_channels;
    check_nccl(ncclCommSplit(parent, color, key, &child_, inherits ? nullptr : &config_), who);
    await_ready(who, parent);  // once the parent is ready, NCCL has written child_
    await_ready(who, child_);
    return {child_, inherits ? std::nullopt : std::optional(requested), is_spare};
  }

  //! Collective over the parent.
  rank_survey survey(caller who, ncclComm_t parent, int color) {
    auto found = survey_ranks(who, color, [&](std::span<std::uint64_t> words, cudaStream_t stream) {
      await_ready(who, parent);  // stops this thread here if the caller has already timed out
      check_nccl(ncclAllReduce(words.data(), words.data(), words.size(), ncclUint64, ncclSum,
                               parent, stream),
                 who);
      await_ready(who, parent);
      await_ready(who, parent, stream);
    });
    await_ready(who, parent);  // the caller may have timed out while cudaFree blocked
    return found;
  }

  //! Detects whether `parent` is non-blocking, without involving a peer. It sends an empty message
  //! to this rank itself inside a group, because only the result of ncclGroupEnd reveals the mode.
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

  //! Polls until `comm` has no call in progress and `stream`, if given, is idle. Never returns once
  //! the caller of run() has timed out.
  void await_ready(caller who, ncclComm_t comm, cudaStream_t stream = nullptr) {
    for (;; std::this_thread::sleep_for(std::chrono::microseconds(200))) {
      std::lock_guard const lock(mutex_);
      if (abandoned_) break;
      auto const state = async_state(comm);
      check_nccl(state, who, comm);
      if (state == ncclInProgress) continue;
      if (stream != nullptr && state_of(cudaStreamQuery, stream) == cudaErrorNotReady) continue;
      // Before NCCL 2.27, NCCL's background job is thread-local. ncclCommCount joins that job,
      // which must happen before this thread ends.
      int size = 0;
      check_nccl(ncclCommCount(comm, &size), who, comm);
      return;
    }
    // The caller has timed out and may have destroyed the parent. NCCL may still write to child_
    // and to its thread-local job, so keep both alive by sleeping forever.
    for (;;) std::this_thread::sleep_for(std::chrono::hours(24));
  }

  std::mutex mutex_;
  bool abandoned_ = false;
  ncclConfig_t config_ = NCCL_CONFIG_INITIALIZER;
  ncclComm_t child_ = nullptr;
};

}  // namespace scape::detail
