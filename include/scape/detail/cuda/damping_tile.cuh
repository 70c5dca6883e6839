// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! How a thread block damps a tile of rows. Each warp copies one segment of the rows to shared
//! memory and finds its sums. The block adds these up, and each warp corrects its segment, so the
//! rows are read once. If they do not fit, warps take several segments and read all but the last
//! twice.

#include <cuda_pipeline_primitives.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <type_traits>

#include <scape/detail/cuda/float16.cuh>
#include <scape/detail/cuda/launch.cuh>
#include <scape/detail/cuda/tensor_batch.cuh>
#include <scape/detail/cuda/vector.cuh>
#include <scape/detail/update/damping.hpp>

namespace scape::detail::cuda {

inline constexpr int block_rows = 4;  //!< they share each load of the basis
inline constexpr int most_tile_warps = 16;

//! One type per format, so that its kernels compile once, with the cheapest conversions.
template <class T>
using format_of =
    std::conditional_t<has_half_range<T>, __half, std::conditional_t<sizeof(T) == 2, bfloat16, T>>;

//! N = 4 or 8 neighbouring elements in registers. It moves them with the widest accesses.
template <class T, int N>
class element_run {
 public:
  [[nodiscard]] __device__ static bool is_aligned(void const* address) {
    return reinterpret_cast<std::uintptr_t>(address) % (width * sizeof(T)) == 0;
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
  static constexpr int width = N < vector_length<T> ? N : vector_length<T>;
  packed_vector<T, width> parts_[N / width];
};

//! A warp's shared memory.
template <class T>
struct alignas(vector_bytes) tile_room {
  T values[block_rows][segment_columns + projection_lanes];  //!< padded against bank conflicts
  float sums[max_damping][block_rows];
  float factors[max_damping * block_rows];  //!< the block uses those of its first warp
};

//! One warp's view of its block's tile. Room is a tile_room<T>, or derived from it.
template <class T, class Room = tile_room<T>>
struct warp_tile {
  row_job<T> const& job;
  row_pass const& pass;
  std::int64_t row;
  int rows = static_cast<int>(min(job.rows - row, std::int64_t{block_rows}));
  int column = 0;  //!< the first of the warp's current segment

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

  //! Copies the current segment to the room. Rows past the tile's end keep whatever it held.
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

  //! Calls sum() for each of the warp's segments, which writes room().sums. Turns the block's
  //! totals into factors(). All threads of the block call it.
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
        if (k + 1 == job.shape.directions && k % 2 == 0) factors(k + 1)[i] = -0.0F;  // adds nothing
      }
      __syncthreads();
    }
  }

  //! Calls f() for each of the warp's segments while that is staged. The last one must be already.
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
  //! Whether the tile is whole, and its rows are aligned vectors.
  [[nodiscard]] __device__ bool has_vectors() const {
    return rows == block_rows && !job.transposed && job.shape.columns % wide == 0 &&
           are_vector_aligned(job.values);
  }

 private:
  static constexpr int wide = vector_length<T>;

  //! The columns that the block's warps have at a time.
  [[nodiscard]] __device__ static int block_columns() {
    return static_cast<int>(blockDim.x / warp_size) * segment_columns;
  }
};

//! Lets a kernel have as many rooms as the device's shared memory holds, and returns their number.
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

//! Enqueues kernel(batch, arguments...) with a block per tile, once for each number of warps that
//! the jobs' widths need. Entry is Job with format_of its elements.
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
