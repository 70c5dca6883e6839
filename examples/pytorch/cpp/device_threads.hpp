// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Keeps CUDA calls outside the trainer's thread off other GPUs, and out of its graph captures.

#include <cuda_runtime_api.h>

#include <cstddef>
#include <optional>
#include <system_error>
#include <thread>

#include <scape/context/cuda.hpp>

namespace scape::pytorch {

//! Lets the calling thread wait for events and allocate while another thread captures a graph. The
//! mode is the driver's, so it also holds for torch's own copy of the CUDA runtime.
inline void relax_capture_mode() noexcept {
  auto mode = cudaStreamCaptureModeRelaxed;
  cudaThreadExchangeStreamCaptureMode(&mode);
}

//! Pinned memory that any thread may drop, such as one of gloo's that has sent from it.
//!
//! cudaFreeHost opens a context on the thread's current device, which is GPU 0 unless it was set.
//! Setting the device and restoring it would do the same, so a new thread frees the memory.
class shared_pinned_buffer {
 public:
  explicit shared_pinned_buffer(std::size_t size) : buffer_(std::in_place, size) {
    cudaGetDevice(&device_);
  }
  shared_pinned_buffer(shared_pinned_buffer const&) = delete;
  shared_pinned_buffer& operator=(shared_pinned_buffer const&) = delete;
  ~shared_pinned_buffer() {
    try {
      std::thread([this] {
        cudaSetDevice(device_);
        relax_capture_mode();
        buffer_.reset();
      }).join();
    } catch (std::system_error const&) {
      buffer_.reset();
    }
  }

  [[nodiscard]] void* data() noexcept { return buffer_ ? buffer_->bytes().data() : nullptr; }

 private:
  std::optional<pinned_buffer> buffer_;
  int device_ = 0;
};

}  // namespace scape::pytorch
