// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! An int through which kernels learn that their communicator has failed.

#include <cuda_runtime_api.h>

#include <atomic>
#include <memory>

#include <scape/context/cuda.hpp>
#include <scape/detail/comm/nccl/support.hpp>

namespace scape::detail {

//! It is in mapped host memory, so raising it takes no work on the device. Such work could queue
//! behind a stuck collective even on another stream, because streams share hardware queues.
class device_failure_flag {
 public:
  //! 0, for the current device. Does not disturb a graph capture on another stream.
  explicit device_failure_flag(caller who) {
    relaxed_capture const relaxed;
    void* memory = nullptr;
    check_cuda(cudaHostAlloc(&memory, sizeof(int), cudaHostAllocMapped), who, "cudaHostAlloc");
    flag_.reset(static_cast<int*>(memory));
    *flag_ = 0;
    check_cuda(cudaHostGetDevicePointer(&mapped_, memory, 0), who, "cudaHostGetDevicePointer");
  }

  [[nodiscard]] int const* get() const noexcept { return static_cast<int const*>(mapped_); }
  void raise() noexcept { std::atomic_ref(*flag_).store(1); }

 private:
  struct release {
    void operator()(int* flag) const noexcept { cudaFreeHost(flag); }
  };
  std::unique_ptr<int, release> flag_;
  void* mapped_ = nullptr;
};

}  // namespace scape::detail
