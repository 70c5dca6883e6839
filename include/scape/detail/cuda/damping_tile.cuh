// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! How a thread block damps a tile of rows. Each warp copies one segment (a range of columns) to
//! shared memory and projects it onto the basis. The block sums these partial projections, and each
//! warp then corrects its segment, so the rows are read from global memory only once. If the rows
//! do not fit in shared memory, each warp handles several segments and reads all but its last
//! twice.

#include <cuda_pipeline_primitives.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <type_traits>

#include <scape/detail/arithmetic/damping.hpp>
#include <scape/detail/cuda/float16.cuh>
#include <scape/detail/cuda/launch.cuh>
#include <scape/detail/cuda/tensor_batch.cuh>
#include <scape/detail/cuda/vector.cuh>

namespace scape::detail::cuda {

//! The rows per tile, which share each load of the basis.
inline constexpr int block_rows = 4;
inline constexpr int most_tile_warps = 16;

//! Maps equivalent 16-bit float types to the one with the cheapest conversions, so that kernels are
//! compiled only once per format.
template <class T>
using format_of =
    std::conditional_t<has_half_range<T>, __half, std::conditional_t<sizeof(T) == 2, bfloat16, T>>;

//! Holds N = 4 or 8 consecutive elements in registers, and loads and stores them with the widest
//! possible accesses.
template <class T, int N>
class element_run {
 public:
  static constexpr int width = N < vector_length<T> ? N : vector_length<T>;  //!< of one access

  //! Returns how many elements lie between `address` and the next one that load() and store() take.
  [[nodiscard]] __device__ static int before_aligned(T const* address) {
    return static_cast<int>((0 - reinterpret_cast<std::uintptr_t>(address) / sizeof(T)) % width);
  }
  __device__ void load(T const* from) {
#pragma unroll
    for (int i = 0; i < N; i += width) parts_[i / width].load(from + i);
  }
  __device__ void store(T* to) const {
#pragma unroll
    for (int i = 0; i < N; i += width) parts_[i / width].store(to + i);
  }
  [[nodiscard]] __device__ T operator[](int i) const { return parts_[i / width][i % width]; }
  __device__ void set(int i, T value) { parts_[i / width].set(i % width, value); }
  __device__ void set_pair(int i, std::uint32_t bits) {
    parts_[i / width].set_pair(i % width, bits);
  }

 private:
  packed_vector<T, width> parts_[N / width];
};

//! A warp's shared memory.
template <class T>
struct alignas(vector_bytes) tile_room {
  T values[block_rows][segment_columns + projection_lanes];  //!< padded against bank conflicts
  float sums[max_damping][block_rows];
  //! The correction factors. The whole block uses the array of its first warp.
  float factors[max_damping * block_rows];
};

//! One warp's view of its block's tile. Room is a tile_room<T>, or derived from it.
template <class T, class Room = tile_room<T>>
struct warp_tile {
  row_job<T> const& job;
  row_pass const& pass;
  std::int64_t row;
  int rows = static_cast<int>(min(job.rows - row, std::int64_t{block_rows}));
  int column = 0;  //!< the first column of the warp's current segment

  [[nodiscard]] __device__ static Room& room(int warp = warp_index()) {
    extern __shared__ uint4 tile_rooms[];
    return reinterpret_cast<Room*>(tile_rooms)[warp];
  }
  [[nodiscard]] __device__ int width() const {
    return min(job.shape.columns - column, segment_columns);
  }
  //! Whether the warp has no segment after the current one.
  [[nodiscard]] __device__ bool is_last() const {
    return job.shape.columns - column <= block_columns();
  }

  //! Copies the current segment to the warp's shared memory. In a partial tile, the unused rows
  //! there keep stale data.
  __device__ void stage() const {
    auto& to = room().values;
    __syncwarp();
    if (has_vectors()) {
      auto const columns = static_cast<unsigned>(job.shape.columns);
      auto const first = lane_index() * wide;
      auto const* const from = values() + row * columns + (column + first);
#pragma unroll
      for (int j = 0; j < segment_columns; j += warp_size * wide) {
        if (first + j >= width()) break;
#pragma unroll
        for (unsigned i = 0; i < block_rows; ++i)
          __pipeline_memcpy_async(&to[i][first + j], from + i * columns + j, vector_bytes);
      }
      __pipeline_commit();
      __pipeline_wait_prior(0);
    } else if (auto const i = lane_index() % block_rows; i < rows) {
      auto const* const from = values() + job.element(row + i, column);
      auto const step = job.element(0, 1);
#pragma unroll 4
      for (int j = lane_index() / block_rows; j < width(); j += warp_size / block_rows)
        to[i][j] = from[j * step];
    }
    __syncwarp();
  }

  //! Computes the tile's correction factors(). It calls sum() for each of the warp's segments,
  //! which must write the segment's projections to room().sums, and adds these up across the block.
  //! All threads of the block must call it.
  template <class Sum>
  __device__ void find_factors(Sum const& sum) {
#pragma unroll 1
    for (int first = 0; first < job.shape.columns; first += block_columns()) {
      auto const left = job.shape.columns - first;
      auto const warps = (min(left, block_columns()) - 1) / segment_columns + 1;
      if (warp_index() < warps) {
        column = first + warp_index() * segment_columns;
        sum();
      }
      __syncthreads();
#pragma unroll 1
      for (auto k = static_cast<int>(threadIdx.x / block_rows); k < job.shape.directions;
           k += static_cast<int>(blockDim.x / block_rows)) {
        auto const i = lane_index() % block_rows;
        auto total = first == 0 ? 0 : factors(k)[i];
#pragma unroll 1
        for (int warp = 0; warp < warps; ++warp) total += room(warp).sums[k][i];
        factors(k)[i] =
            left <= block_columns() && i < rows ? pass.factor(job, row + i, k, total) : total;
        // With an odd number of directions, the padding direction gets -0, so that it adds nothing.
        if (k + 1 == job.shape.directions && k % 2 == 0) factors(k + 1)[i] = -0.0F;
      }
      __syncthreads();
    }
  }

  //! Stages each of the warp's segments in shared memory, from last to first, and calls f() for it.
  //! The last segment must already be staged.
  template <class F>
  __device__ void for_each_staged(F const& f) {
#pragma unroll 1
    for (; column >= 0; column -= block_columns()) {
      if (!is_last()) stage();
      f();
    }
  }

  [[nodiscard]] __device__ T* values() const {
    return in_global_memory(const_cast<T*>(job.values));
  }
  //! Direction k's factor for each row.
  [[nodiscard]] __device__ static float* factors(int k) { return room(0).factors + k * block_rows; }
  //! Whether the tile has all block_rows rows, and they are contiguous and aligned for vector
  //! accesses.
  [[nodiscard]] __device__ bool has_vectors() const {
    return rows == block_rows && !job.transposed && job.shape.columns % wide == 0 &&
           are_vector_aligned(job.values);
  }

 private:
  static constexpr int wide = vector_length<T>;

  //! The number of columns that the block's warps together process at a time.
  [[nodiscard]] __device__ static int block_columns() {
    return static_cast<int>(blockDim.x / warp_size) * segment_columns;
  }
};

//! Raises the kernel's dynamic shared memory limit to fit as many warps as possible, at `room`
//! bytes each and up to most_tile_warps. Returns that number of warps.
inline int allow_rooms(caller who, void const* kernel, int room) {
  int device = 0, bytes = 0;
  check_cuda(cudaGetDevice(&device), who, "cudaGetDevice");
  check_cuda(cudaDeviceGetAttribute(&bytes, cudaDevAttrMaxSharedMemoryPerBlockOptin, device), who,
             "cudaDeviceGetAttribute");
  auto const rooms = std::min(bytes / room, most_tile_warps);
  check_cuda(
      cudaFuncSetAttribute(kernel, cudaFuncAttributeMaxDynamicSharedMemorySize, rooms * room), who,
      "cudaFuncSetAttribute");
  return rooms;
}

//! Enqueues kernel(batch, arguments...) with one block per tile. Jobs whose widths need the same
//! number of warps share a launch. Entry is Job with its element type mapped by format_of.
template <class Room, class Job, class Entry, class... Arguments>
void launch_over_tiles(caller who, cuda_context const& ctx, std::span<Job const> jobs,
                       void (*kernel)(tensor_batch<Entry>, Arguments...),
                       Arguments const&... arguments) {
  auto const most = allow_rooms(who, reinterpret_cast<void const*>(kernel), sizeof(Room));
  auto const warps_of = [&](Job const& job) {
    auto const segments = job.shape.segments(), rounds = (segments - 1) / most + 1;
    return (segments - 1) / rounds + 1;
  };
  tensor_batch<Entry> batch;
  for (int warps = 1; warps <= most; ++warps) {
    batch.count = 0;
    for (auto const& job : jobs) {
      auto const tiles = static_cast<unsigned>((job.rows + block_rows - 1) / block_rows);
      if (warps_of(job) == warps) batch.add(bit_cast<Entry>(job), tiles);
    }
    launch(who, ctx, kernel, batch.blocks(), {warps * warp_size, at(warps) * sizeof(Room)}, batch,
           arguments...);
  }
}

}  // namespace scape::detail::cuda
