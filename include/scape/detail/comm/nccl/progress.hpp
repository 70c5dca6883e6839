// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Tracks how far the host is ahead of the device in a communicator's operations.

#include <cuda_runtime_api.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <cstddef>

#include <scape/context/cuda.hpp>
#include <scape/detail/comm/nccl/support.hpp>
#include <scape/detail/comm/typed_call.hpp>

namespace scape::detail {

class nccl_progress {
 public:
  static bool reached(cuda_event const& event) noexcept {
    return state_of(cudaEventQuery, event.get()) != cudaErrorNotReady;
  }

  //! Counts a new operation and returns the oldest event of the ring. The caller must wait for that
  //! event, and then record it again ahead of the operation.
  [[nodiscard]] cuda_event const& next_event() noexcept {
    return recent_[started_++ % recent_.size()];
  }
  //! Returns how many of the recent operations the device has reached. A change shows progress.
  [[nodiscard]] auto reached_count() const { return std::ranges::count_if(recent_, reached); }

  //! Records that an operation of this kind starts. The first one of each kind begins a start-up
  //! phase, because it may wait on the device for peers that are still connecting or compiling PTX.
  //! The phase ends when that operation's event has been reused, or at end_startup().
  void note_use(call_kind kind) noexcept {
    auto const bit = 1U << static_cast<unsigned>(kind);
    if ((used_kinds_ & bit) == 0) startup_ends_ = started_ + recent_.size() + 2;
    used_kinds_ |= bit;
  }
  [[nodiscard]] bool in_startup() const noexcept { return started_ < startup_ends_; }
  void end_startup() noexcept { startup_ends_ = 0; }
  void forget_used_kinds() noexcept { used_kinds_ = 0; }

  //! cudaSuccess, or the sticky error that a fault has left on this rank's device.
  [[nodiscard]] cudaError_t device_fault() const noexcept {
    auto const state = state_of(cudaEventQuery, recent_.front().get());
    return state == cudaErrorNotReady ? cudaSuccess : state;
  }

 private:
  std::array<cuda_event, 16> recent_;
  std::atomic<std::size_t> started_ = 0, startup_ends_ = 0;  // Any thread may call in_startup().
  unsigned used_kinds_ = 0;
};

}  // namespace scape::detail
