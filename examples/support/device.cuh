// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What the CUDA examples share. Their memory is thrust::device_vector, which fills and copies on
//! the default stream and waits for it. A scape::cuda_stream is not ordered with that stream, so
//! synchronize it before Thrust reads a vector. Allocating and freeing may wait for other devices,
//! so ranks that are threads do neither while a collective is in flight.

#include <cuda_runtime.h>
#include <thrust/copy.h>
#include <thrust/device_vector.h>

#include <scape/context/cuda.hpp>
#include <vector>

namespace support {

inline void check_cuda(cudaError_t code, char const* call) {
  if (code != cudaSuccess) throw scape::cuda_error(call, code, cudaGetErrorString(code));
}

template <class T>
[[nodiscard]] std::vector<T> to_host(thrust::device_vector<T> const& values) {
  std::vector<T> result(values.size());
  thrust::copy(values.begin(), values.end(), result.begin());
  return result;
}

}  // namespace support
