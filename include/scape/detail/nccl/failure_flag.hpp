// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! An int in device memory through which kernels learn that their communicator has failed.

#include <cuda_runtime_api.h>

#include <memory>

#include <scape/context/cuda.hpp>
#include <scape/detail/nccl/support.hpp>

namespace scape::detail {

//! It is written on a stream of its own, because the caller's streams may be stuck in a collective.
class device_failure_flag {
 public:
  //! 0, on the current device. Does not disturb a graph capture on another stream.
  explicit device_failure_flag(caller who) {
    auto mode = cudaStreamCaptureModeRelaxed;
    cudaThreadExchangeStreamCaptureMode(&mode);
    void* memory = nullptr;
    auto code = cudaMalloc(&memory, sizeof(int));
    flag_.reset(static_cast<int*>(memory));
    if (code == cudaSuccess) code = cudaMemsetAsync(memory, 0, sizeof(int), stream_.get());
    if (code == cudaSuccess) code = cudaStreamSynchronize(stream_.get());
    cudaThreadExchangeStreamCaptureMode(&mode);
    check_cuda(code, who, "allocating the flag");
  }

  [[nodiscard]] int const* get() const noexcept { return flag_.get(); }

  //! Enqueues writing 1 to the lowest byte of the little-endian int.
  void raise() {
    check_cuda(cudaMemsetAsync(flag_.get(), 1, 1, stream_.get()), "failure_flag",
               "cudaMemsetAsync");
  }
  [[nodiscard]] bool written() const noexcept {
    return state_of(cudaStreamQuery, stream_.get()) != cudaErrorNotReady;
  }

 private:
  struct release {
    void operator()(int* flag) const noexcept { cudaFree(flag); }
  };
  cuda_stream stream_;
  std::unique_ptr<int, release> flag_;
};

}  // namespace scape::detail
