// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Typed device memory and checked kernel launches, for paci_nccl.

#include <cuda_runtime.h>

#include <cstddef>
#include <cstdint>
#include <scape/context/cuda.hpp>
#include <span>
#include <vector>

namespace paci {

inline void check_cuda(cudaError_t code, char const* call) {
  if (code != cudaSuccess) throw scape::cuda_error(call, code, cudaGetErrorString(code));
}

//! Zero-filled memory of the current device.
template <class T>
class device_array {
 public:
  explicit device_array(std::int64_t size) : memory_(static_cast<std::size_t>(size) * sizeof(T)) {}
  explicit device_array(std::vector<T> const& values) : device_array(std::ssize(values)) {
    check_cuda(cudaMemcpy(data(), values.data(), span().size_bytes(), cudaMemcpyDefault),
               "cudaMemcpy");
    // A copy from pageable memory may return before it has arrived.
    check_cuda(cudaStreamSynchronize(nullptr), "cudaStreamSynchronize");
  }

  [[nodiscard]] T* data() const { return reinterpret_cast<T*>(memory_.bytes().data()); }
  [[nodiscard]] std::span<T> span() const { return {data(), memory_.bytes().size() / sizeof(T)}; }
  //! Synchronize the streams that write the array first.
  [[nodiscard]] std::vector<T> to_host() const {
    std::vector<T> values(span().size());
    check_cuda(cudaMemcpy(values.data(), data(), span().size_bytes(), cudaMemcpyDefault),
               "cudaMemcpy");
    return values;
  }

 private:
  scape::device_buffer memory_;
};

__device__ inline int thread_index() {
  return static_cast<int>(blockIdx.x * blockDim.x + threadIdx.x);
}

//! Enqueues `kernel` with at least `threads` threads, and with exactly that many up to 128.
template <class... Parameters, class... Arguments>
void launch(void (*kernel)(Parameters...), int threads, cudaStream_t stream,
            Arguments... arguments) {
  auto const all = static_cast<unsigned>(threads);
  auto const block = all < 128 ? all : 128;
  kernel<<<(all + block - 1) / block, block, 0, stream>>>(arguments...);
  check_cuda(cudaGetLastError(), "kernel launch");
}

}  // namespace paci
