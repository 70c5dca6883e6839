// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Kernel launches that throw, and the sizes they share.

#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ < 750
#include <scape needs compute capability 7.5: compile with -arch=sm_75 or later>
#endif

#include <cuda_runtime.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>

#include <scape/context/cuda.hpp>

namespace scape::detail::cuda {

inline constexpr int warp_size = 32;

[[nodiscard]] __device__ inline int lane_index() {
  return static_cast<int>(threadIdx.x % warp_size);
}
//! In the block.
[[nodiscard]] __device__ inline int warp_index() {
  return static_cast<int>(threadIdx.x / warp_size);
}

//! True in the last of `blocks` blocks to come here, which sees what the others wrote before.
__device__ inline bool is_last_block(unsigned* arrived, unsigned blocks) {
  __shared__ bool last;
  __syncthreads();
  if (threadIdx.x == 0) {
    __threadfence();
    last = atomicAdd(arrived, 1U) == blocks - 1;
    if (last) *arrived = 0;
    __threadfence();
  }
  __syncthreads();
  return last;
}

//! A block's threads and its dynamic shared memory.
struct block_size {
  int threads;
  std::size_t shared_bytes;
  block_size(int count, std::size_t bytes = 0) noexcept : threads(count), shared_bytes(bytes) {}
};

//! Enqueues kernel(arguments...) on ctx.stream; nothing if the grid is empty.
template <class... Parameters, class... Arguments>
void launch(caller who, cuda_context const& ctx, void (*kernel)(Parameters...), dim3 grid,
            block_size block, Arguments const&... arguments) {
  if (grid.x == 0 || grid.y == 0) return;
  cudaLaunchConfig_t config = {};
  config.gridDim = grid;
  config.blockDim = dim3(static_cast<unsigned>(block.threads));
  config.dynamicSmemBytes = block.shared_bytes;
  config.stream = ctx.stream;
  check_cuda(cudaLaunchKernelEx(&config, kernel, static_cast<Parameters>(arguments)...), who,
             "a kernel launch");
}

//! Blocks of a grid-stride loop over `items`: enough to fill the device several times over.
inline unsigned blocks_for(caller who, std::int64_t items, int per_block) {
  int device = 0, processors = 0;
  check_cuda(cudaGetDevice(&device), who, "cudaGetDevice");
  check_cuda(cudaDeviceGetAttribute(&processors, cudaDevAttrMultiProcessorCount, device), who,
             "cudaDeviceGetAttribute");
  return static_cast<unsigned>(std::clamp<std::int64_t>((items + per_block - 1) / per_block, 0,
                                                        std::int64_t{processors} * 32));
}

//! The same for `rows` loops over `items` each, one per blockIdx.y.
inline dim3 grid_for(caller who, std::int64_t items, int per_block, int rows) {
  auto const all = blocks_for(who, (items + per_block - 1) / per_block * rows, 1);
  auto const y = static_cast<unsigned>(rows);
  return {(all + y - 1) / y, y};
}

template <class F>
__global__ void visit_indices(std::int64_t n, F f) {
  auto const stride = std::int64_t{gridDim.x} * blockDim.x;
  for (auto i = std::int64_t{blockIdx.x} * blockDim.x + threadIdx.x; i < n; i += stride) f(i);
}

//! Enqueues f(i) for i < n, in any order.
template <class F>
void for_each_index(caller who, cuda_context const& ctx, std::int64_t n, F const& f) {
  constexpr int threads = 256;
  launch(who, ctx, visit_indices<F>, blocks_for(who, n, threads), threads, n, f);
}

}  // namespace scape::detail::cuda
