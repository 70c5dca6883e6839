// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Damps and observes the rows of matrices on a stream, many per launch. See host/damping.hpp.

#include <cstdint>
#include <span>
#include <type_traits>

#include <scape/detail/cuda/launch.cuh>
#include <scape/detail/cuda/tensor_batch.cuh>
#include <scape/detail/update/damping_basis.hpp>

namespace scape::detail {
namespace cuda {

inline constexpr int direction_group = 8;  //!< whose sums a thread has in registers
inline constexpr int lane_rows = 2;        //!< of half a warp; they share its loads of the basis
inline constexpr int row_threads = 128, block_rows = row_threads / projection_lanes * lane_rows;

//! The rows of half a warp, which reads them a second time from the cache.
template <class T>
struct half_warp_rows {
  row_job<T> const& job;
  row_pass const& pass;
  std::int64_t row;
  float (*factors)[max_damping];  //!< in shared memory
  int lane = static_cast<int>(threadIdx.x % projection_lanes);

  __device__ void load(int j, float* x) const {
#pragma unroll
    for (int i = 0; i < lane_rows; ++i) {
      auto const element = job.element(row + i, j);
      x[i] = row + i < job.rows ? static_cast<float>(job.values[element]) : 0;
    }
  }

  //! Finds the factors of a group of directions.
  __device__ void project(int first) const {
    auto const stride = job.shape.stride();
    auto const count = job.shape.directions - first;
    float sums[lane_rows][direction_group] = {};
#pragma unroll 2
    for (int j = lane; j < job.shape.columns; j += projection_lanes) {
      float x[lane_rows];
      load(j, x);
#pragma unroll
      for (int k = 0; k < direction_group; ++k) {
        auto const u = k < count ? job.basis[(first + k) * stride + j] : 0;
#pragma unroll
        for (int i = 0; i < lane_rows; ++i) sums[i][k] = fmadd(x[i], u, sums[i][k]);
      }
    }
    static_assert(lane_rows * direction_group == projection_lanes, "a sum for each lane");
    float own = 0;
#pragma unroll
    for (int l = 0; l < projection_lanes; ++l) {
      auto sum = sums[l / direction_group][l % direction_group];
#pragma unroll
      for (int half = projection_lanes / 2; half > 0; half /= 2)
        sum += __shfl_xor_sync(~0U, sum, half);
      if (l == lane) own = sum;
    }
    auto const i = lane / direction_group, k = lane % direction_group;
    if (k < count)
      factors[i][first + k] = row + i < job.rows ? pass.factor(job, row + i, first + k, own) : 0;
  }

  __device__ void subtract(float coefficient) const {
    auto const seed = pass.seed(job);
    auto const decay = job.decay();
    auto const stride = job.shape.stride();
#pragma unroll 1
    for (int j = lane; j < job.shape.columns; j += projection_lanes) {
      float x[lane_rows];
      load(j, x);
#pragma unroll 4
      for (int k = 0; k < job.shape.directions; ++k) {
        auto const u = job.basis[k * stride + j];
#pragma unroll
        for (int i = 0; i < lane_rows; ++i) x[i] = fmadd(factors[i][k], u, x[i]);
      }
#pragma unroll
      for (int i = 0; i < lane_rows; ++i) {
        auto const now = __fmul_rn(decay, x[i]);  // nvcc must not fuse it with rounding_error()
        if (row + i < job.rows) store(job.element(row + i, j), now, coefficient, seed);
      }
    }
  }

  template <class To>
  [[nodiscard]] __device__ To& out(std::int64_t element) const {
    return reinterpret_cast<To*>(job.out)[element - job.window.begin];
  }

  __device__ void store(std::int64_t e, float now, float c, std::uint32_t seed) const {
    auto const counter = seed + static_cast<std::uint32_t>(e);
    bool const inside = e >= job.window.begin && e < job.window.end;
    auto& value = const_cast<T*>(job.values)[e];
    if (pass.mode == row_mode::add) {
      if (inside && pass.how.to_float) {
        out<float>(e) = add_scaled(c, now, out<float>(e), counter);
      } else if (inside) {
        out<bfloat16>(e) = add_scaled(c, now, out<bfloat16>(e), counter);
      }
    } else if constexpr (std::is_same_v<T, float>) {
      value = now;
    } else {
      value = damped_element(now, value, counter);
      if (inside) out<float>(e) += rounding_error(now, static_cast<float>(value));
    }
  }
};

template <class T>
__global__ void __launch_bounds__(row_threads)
    damp_matrices(tensor_batch<row_job<T>> const __grid_constant__ batch,
                  row_pass const __grid_constant__ pass) {
  __shared__ float factors[block_rows][max_damping];
  auto const own = batch.current();
  auto const job = batch.entries[own.entry];
  auto const verdict = pass.verdict(job);
  if (verdict.dropped) return;
  auto const first = threadIdx.x / projection_lanes * lane_rows;
  half_warp_rows<T> const rows{job, pass, std::int64_t{own.block} * block_rows + first,
                               factors + first};
#pragma unroll 1
  for (int k = 0; k < job.shape.directions; k += direction_group) rows.project(k);
  __syncwarp();
  if (pass.mode != row_mode::project) rows.subtract(verdict.coefficient);
}

//! As many as a thread has sums: one for each direction of a group, and one of squares.
inline constexpr int sketch_warps = direction_group + 1;

//! Those sums of column j over up to sketch_rows rows, for the directions from `first` on.
template <class T>
__device__ void sum_column(row_job<T> const& job, float scale, std::int64_t row, int j, int first,
                           float* sums) {
  auto const end = row + sketch_rows < job.rows ? row + sketch_rows : job.rows;
#pragma unroll 2
  for (; row < end; ++row) {
    auto const x = scale * static_cast<float>(job.values[job.element(row, j)]);
    auto const* const p = job.projections + row * job.shape.directions + first;
#pragma unroll
    for (int k = 0; k < direction_group; ++k) {
      if (first + k < job.shape.directions) sums[k] = fmadd(scale * p[k], x, sums[k]);
    }
    sums[direction_group] = fmadd(x, x, sums[direction_group]);
  }
}

//! All threads of one block call it.
template <class T>
__device__ void count_used_rows(row_job<T> const& job) {
  std::int64_t used = 0;
#pragma unroll 1
  for (std::int64_t first = 0; first < job.rows; first += blockDim.x) {
    auto const row = first + threadIdx.x;
    used += __syncthreads_count(row < job.rows && job.is_used(row));
  }
  if (threadIdx.x == 0) job.note_used_rows(used);
}

//! A block has 32 columns and a group of directions. Each warp sums rows of its own, and then adds
//! up one of all warps' sums in their order.
template <class T>
__global__ void __launch_bounds__(sketch_warps* warp_size)
    sketch_matrices(tensor_batch<row_job<T>> const __grid_constant__ batch,
                    row_pass const __grid_constant__ pass) {
  __shared__ float partial[sketch_warps][sketch_warps][warp_size];
  auto const own = batch.current();
  auto const job = batch.entries[own.entry];
  auto const verdict = pass.verdict(job);
  auto const first = static_cast<int>(blockIdx.y) * direction_group;
  if (verdict.dropped || first >= job.shape.directions) return;
  auto const lane = lane_index(), warp = warp_index();
  auto const j = static_cast<int>(own.block) * warp_size + lane;
  bool const squares = warp == direction_group;
  std::int64_t const k = squares ? job.shape.directions : first + warp;
  bool const writes = j < job.shape.columns && (squares ? first == 0 : k < job.shape.directions);
  auto* const sketch = reinterpret_cast<float*>(job.out);
  auto total = writes ? sketch[k * job.shape.columns + j] : 0;
#pragma unroll 1
  for (std::int64_t block = 0; block * sketch_rows < job.rows; block += sketch_warps) {
    float sums[sketch_warps] = {};
    if (j < job.shape.columns)
      sum_column(job, verdict.coefficient, (block + warp) * sketch_rows, j, first, sums);
#pragma unroll
    for (int s = 0; s < sketch_warps; ++s) partial[s][warp][lane] = sums[s];
    __syncthreads();
    for (auto const& of_warp : partial[warp]) total += of_warp[lane];
    __syncthreads();
  }
  if (writes) sketch[k * job.shape.columns + j] = total;
  if (own.block == 0 && first == 0) count_used_rows(job);
}

//! See update/damping_basis.hpp.
struct block_team {
  double* lanes;  //!< in shared memory

  template <class F>
  __device__ void each(std::int64_t n, F const& f) const {
#pragma unroll 1
    for (std::int64_t j = threadIdx.x; j < n; j += sum_lanes) f(j);
  }
  template <class F>
  [[nodiscard]] __device__ double sum(std::int64_t n, F const& f) const {
    double own = 0;
    each(n, [&](std::int64_t j) { own += f(j); });
    __syncthreads();  // all have read the last sum
    lanes[threadIdx.x] = own;
#pragma unroll 1
    for (unsigned half = sum_lanes / 2; half > 0; half /= 2) {
      __syncthreads();
      if (threadIdx.x < half) lanes[threadIdx.x] += lanes[threadIdx.x + half];
    }
    __syncthreads();
    return lanes[0];
  }
};

template <class Job>
__global__ void __launch_bounds__(sum_lanes) visit_bases(Job job) {
  __shared__ double lanes[sum_lanes];
  job(block_team{lanes}, blockIdx.x);
}

}  // namespace cuda

//! One launch, for at most batch_tensors jobs.
template <class T>
void damp_rows(caller who, cuda_context const& ctx, std::span<row_job<T> const> jobs,
               row_pass const& pass) {
  cuda::tensor_batch<row_job<T>> batch;
  for (auto const& job : jobs)
    batch.add(job, static_cast<unsigned>((job.rows + cuda::block_rows - 1) / cuda::block_rows));
  cuda::launch(who, ctx, cuda::damp_matrices<T>, batch.blocks(), cuda::row_threads, batch, pass);
}

//! One launch, for at most batch_tensors jobs.
template <class T>
void add_to_sketches(caller who, cuda_context const& ctx, std::span<row_job<T> const> jobs,
                     row_pass const& pass) {
  cuda::tensor_batch<row_job<T>> batch;
  int groups = 0;
  for (auto const& job : jobs) {
    batch.add(job, static_cast<unsigned>((job.shape.columns - 1) / cuda::warp_size + 1));
    groups = std::max(groups, (job.shape.directions - 1) / cuda::direction_group + 1);
  }
  cuda::launch(who, ctx, cuda::sketch_matrices<T>, {batch.blocks(), static_cast<unsigned>(groups)},
               cuda::sketch_warps * cuda::warp_size, batch, pass);
}

template <class Job>
void for_each_basis(caller who, cuda_context const& ctx, std::int64_t matrices, Job const& job) {
  cuda::launch(who, ctx, cuda::visit_bases<Job>, static_cast<unsigned>(matrices), sum_lanes, job);
}

}  // namespace scape::detail
