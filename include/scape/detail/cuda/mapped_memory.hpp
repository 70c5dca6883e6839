// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Host memory that the kernels of all devices can reach.

#include <cuda_runtime_api.h>

#include <atomic>
#include <mutex>

namespace scape::detail {

//! The number of communicators that have a failure flag. If one is left when the process exits, as
//! after exit(1) in an error handler, a device may be in a collective that never ends.
inline std::atomic<int> live_failure_flags = 0;

//! A T in host memory that is registered for access by kernels. Unlike memory from cudaHostAlloc,
//! `value` stays readable after cudaDeviceReset.
template <class T>
class mapped_memory {
 public:
  alignas(4096) T value = {};

  //! Writes the address of `value` for the current device. The first call, and the first after
  //! cudaDeviceReset, page-locks it; that is allowed during a capture.
  [[nodiscard]] cudaError_t device_address(void** address) {
    auto mode = cudaStreamCaptureModeRelaxed;
    cudaThreadExchangeStreamCaptureMode(&mode);
    auto const code = map(address);
    cudaThreadExchangeStreamCaptureMode(&mode);
    return code;
  }

  //! Unregisters the memory. Call it only at process exit, since it can synchronize all devices. It
  //! is skipped while a communicator is alive, because a stuck collective would block it forever.
  void unmap() noexcept {
    if (registered_ && live_failure_flags == 0) cudaHostUnregister(&value);
    registered_ = false;
  }

 private:
  cudaError_t map(void** address) {
    std::lock_guard const lock(mutex_);
    if (registered_ && cudaHostGetDevicePointer(address, &value, 0) == cudaSuccess)
      return cudaSuccess;
    auto const code =
        cudaHostRegister(&value, sizeof(T), cudaHostRegisterPortable | cudaHostRegisterMapped);
    if (code != cudaSuccess) return code;
    registered_ = true;
    return cudaHostGetDevicePointer(address, &value, 0);
  }

  std::mutex mutex_;
  bool registered_ = false;
};

}  // namespace scape::detail
