// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Device memory that NCCL can send from and receive into without a copy.

#include <cuda_runtime_api.h>
#include <nccl.h>

#include <cstddef>
#include <memory>
#include <span>

#include <scape/context/cuda.hpp>
#include <scape/detail/comm/nccl/engine.hpp>
#include <scape/detail/comm/nccl/support.hpp>
#include <scape/error.hpp>

namespace scape::detail {

//! Owns zero-filled memory on the current device, registered with a communicator that must outlive
//! it. The memory comes from ncclMemAlloc, because within a node NCCL ignores the registration of
//! memory from cudaMalloc.
class nccl_registered_buffer {
 public:
  nccl_registered_buffer(caller who, nccl_engine& engine, std::size_t bytes) : engine_(&engine) {
    // Older versions use registered memory only for some transports.
    expect_nccl_version(who, NCCL_VERSION(2, 23, 0), "register_memory");
    expect_device_of(who, engine);
    void* memory = nullptr;
    check_nccl(ncclMemAlloc(&memory, bytes), who);
    memory_.reset(memory);
    bytes_ = {static_cast<std::byte*>(memory), bytes};
    check_cuda(cudaMemset(memory, 0, bytes), who, "cudaMemset");
    check_cuda(cudaStreamSynchronize(nullptr), who, "cudaStreamSynchronize");
    engine.register_memory(who, bytes_);
  }
  nccl_registered_buffer(nccl_registered_buffer const&) = delete;
  nccl_registered_buffer& operator=(nccl_registered_buffer const&) = delete;
  //! Synchronizes the device before freeing the memory. cudaFree does that implicitly, but
  //! ncclMemFree may not.
  ~nccl_registered_buffer() {
    int previous = engine_->device();
    cudaGetDevice(&previous);
    cudaSetDevice(engine_->device());
    engine_->await_launches();
    cudaDeviceSynchronize();
    engine_->deregister_memory(bytes_);
    memory_.reset();
    cudaSetDevice(previous);
  }

  [[nodiscard]] std::span<std::byte> bytes() const noexcept { return bytes_; }

 private:
  struct release {
    void operator()(void* memory) const noexcept { ncclMemFree(memory); }
  };

  nccl_engine* engine_;
  std::unique_ptr<void, release> memory_;
  std::span<std::byte> bytes_;
};

}  // namespace scape::detail
