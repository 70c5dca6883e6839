// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Checked kernel launches, for paci_nccl.

#include <cuda_runtime.h>

#include "support/device.cuh"

namespace paci {

using support::check_cuda;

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
