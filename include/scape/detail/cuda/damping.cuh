// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Damps and sketches the rows of matrices on CUDA, many matrices per launch. See host/damping.hpp.

#include <cstdint>
#include <span>
#include <type_traits>

#include <scape/detail/arithmetic/damping_basis.hpp>
#include <scape/detail/cuda/damping_correction.cuh>

namespace scape::detail {
namespace cuda {

//! A reduce-scatter among 2 * Half lanes: each lane passes 2 * Half values, and lane l gets the
//! total of all lanes' sums[l]. Each round of shuffles halves the values that a lane keeps.
template <int Half>
__device__ float scatter_sums(float* sums) {
  if constexpr (Half == 0) {
    return sums[0];
  } else {
    bool const upper = (lane_index() & Half) != 0;
#pragma unroll
    for (int s = 0; s < Half; ++s) {
      auto const low = sums[s], high = sums[s + Half];
      sums[s] = (upper ? high : low) + __shfl_xor_sync(~0U, upper ? low : high, Half);
    }
    return scatter_sums<Half / 2>(sums);
  }
}

//! Projects a staged segment on a group of directions. Each half of the warp takes two rows.
template <class T>
__device__ void project_segment(warp_tile<T> const& tile, int first) {
  static_assert(block_rows * direction_group == warp_size && 2 * projection_lanes == warp_size);
  auto const lane = lane_index() % projection_lanes, half = lane_index() / projection_lanes;
  auto& room = tile.room();
  auto const* basis = tile.job.basis + tile.job.shape.by_column(first) +
                      std::int64_t{tile.column + lane} * direction_group;
  float sums[2 * direction_group] = {};
  int j = lane;
  auto const add_column = [&] {
    element_run<float, direction_group> u;
    u.load(in_global_memory(basis));
    basis += projection_lanes * direction_group;
    float const x[] = {static_cast<float>(room.values[half][j]),
                       static_cast<float>(room.values[half + 2][j])};
#pragma unroll
    for (int s = 0; s < 2 * direction_group; ++s)
      sums[s] = fmadd(x[s / direction_group], u[s % direction_group], sums[s]);
    j += projection_lanes;
  };
  constexpr int unrolled = 8;
#pragma unroll 1
  for (auto left = tile.width() / (unrolled * projection_lanes); left > 0; --left) {
#pragma unroll
    for (int c = 0; c < unrolled; ++c) add_column();
  }
#pragma unroll 1
  while (j < tile.width()) add_column();
  room.sums[first + lane % direction_group][half + lane / direction_group * 2] =
      scatter_sums<projection_lanes / 2>(sums);
}

template <class T>
__global__ void __launch_bounds__(most_tile_warps* warp_size, 1)
    damp_matrices(tensor_batch<row_job<T>> const __grid_constant__ batch,
                  row_pass const __grid_constant__ pass) {
  auto const own = batch.current();
  auto const& job = batch.entries[own.entry];
  auto const verdict = pass.verdict(job);
  if (verdict.dropped) return;
  warp_tile<T> tile{job, pass, std::int64_t{own.block} * block_rows};
  tile.find_factors([&] {
    tile.stage();
#pragma unroll 1
    for (int k = 0; k < job.shape.directions; k += direction_group) project_segment(tile, k);
  });
  if (pass.mode == row_mode::project) return;
  tile.for_each_staged([&] {
    if (pass.mode == row_mode::in_place) {
      correct<row_mode::in_place, float>(tile, job.decay());
    } else if (pass.how.to_float) {
      correct<row_mode::add, float>(tile, verdict.coefficient);
    } else {
      correct<row_mode::add, bfloat16>(tile, verdict.coefficient);
    }
  });
}

//! Warps per block of sketch_matrices(). There is one for each sum that a thread accumulates: a sum
//! per direction of a group, and the sum of squares.
inline constexpr int sketch_warps = direction_group + 1;

//! Accumulates column j's sketch terms over up to sketch_rows rows: value times projection for each
//! direction of the group at `first`, and the squared value. All lanes of the warp must call it,
//! because each lane stages the projections of one row.
template <class T>
__device__ void sum_column(row_job<T> const& job, float scale, std::int64_t row, int j, int first,
                           float* sums) {
  static_assert(sketch_rows == warp_size);
  __shared__ __align__(vector_bytes) float scaled[sketch_warps][sketch_rows][direction_group];
  auto const rows = static_cast<int>(min(job.rows - row, std::int64_t{sketch_rows}));
  element_run<float, direction_group> p;
  if (lane_index() < rows) {
    auto const* const own = job.projections + (row + lane_index()) * job.shape.directions + first;
#pragma unroll
    for (int k = 0; k < direction_group; ++k) {
      if (first + k < job.shape.directions) p.set(k, scale * own[k]);
    }
    p.store(scaled[warp_index()][lane_index()]);
  }
  __syncwarp();
  if (j >= job.shape.columns) return;
  auto const* value = job.values + job.element(row, j);
#pragma unroll 4
  for (int i = 0; i < rows; ++i, value += job.element(1, 0)) {
    auto const x = scale * static_cast<float>(*value);
    p.load(scaled[warp_index()][i]);
#pragma unroll
    for (int k = 0; k < direction_group; ++k) sums[k] = fmadd(p[k], x, sums[k]);
    sums[direction_group] = fmadd(x, x, sums[direction_group]);
  }
}

//! Adds matrices' rows to their sketches. A block handles 32 columns and one group of directions.
//! Each warp first sums its own rows. Warp s then adds up the s-th sum of all warps in a fixed
//! order.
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
    sum_column(job, verdict.coefficient, (block + warp) * sketch_rows, j, first, sums);
#pragma unroll
    for (int s = 0; s < sketch_warps; ++s) partial[s][warp][lane] = sums[s];
    __syncthreads();
    for (auto const& of_warp : partial[warp]) total += of_warp[lane];
    __syncthreads();
  }
  if (writes) sketch[k * job.shape.columns + j] = total;
}

//! Runs the loops and sums of arithmetic/damping_basis.hpp with all threads of a block.
struct block_team {
  double* lanes;  //!< one partial sum per thread, in shared memory

  __device__ static void synchronize() { __syncthreads(); }
  template <class F>
  __device__ void each(std::int64_t n, F const& f) const {
#pragma unroll 1
    for (std::int64_t j = threadIdx.x; j < n; j += sum_lanes) f(j);
  }
  template <class F>
  [[nodiscard]] __device__ double sum(std::int64_t n, F const& f) const {
    return reduce(n, f, [](double a, double b) { return a + b; });
  }
  template <class F>
  [[nodiscard]] __device__ double largest(std::int64_t n, F const& f) const {
    return reduce(n, f, [](double a, double b) { return detail::larger(a, b); });
  }

 private:
  template <class F, class Combine>
  [[nodiscard]] __device__ double reduce(std::int64_t n, F const& f, Combine combine) const {
    double own = 0;
    each(n, [&](std::int64_t j) { own = combine(own, f(j)); });
    __syncthreads();  // wait until all threads have read the previous call's result
    lanes[threadIdx.x] = own;
#pragma unroll 1
    for (unsigned half = sum_lanes / 2; half > 0; half /= 2) {
      __syncthreads();
      if (threadIdx.x < half)
        lanes[threadIdx.x] = combine(lanes[threadIdx.x], lanes[threadIdx.x + half]);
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

//! Runs a support_job on one matrix per block.
template <class T>
__global__ void __launch_bounds__(sum_lanes)
    find_supports(tensor_batch<row_job<T>> const __grid_constant__ batch,
                  row_pass const __grid_constant__ pass) {
  __shared__ double lanes[sum_lanes];
  auto const& job = batch.entries[blockIdx.x];
  if (!pass.verdict(job).dropped) support_job<T>{job}(block_team{lanes});
}

}  // namespace cuda

//! Projects or damps the rows of up to batch_tensors matrices, as pass.mode says.
template <class T>
void damp_rows(caller who, cuda_context const& ctx, std::span<row_job<T> const> jobs,
               row_pass const& pass) {
  using format = cuda::format_of<T>;
  cuda::launch_over_tiles<cuda::tile_room<format>>(who, ctx, jobs, cuda::damp_matrices<format>,
                                                   pass);
}

//! Adds the rows of up to batch_tensors matrices to their sketches.
template <class T>
void add_to_sketches(caller who, cuda_context const& ctx, std::span<row_job<T> const> jobs,
                     row_pass const& pass) {
  cuda::tensor_batch<row_job<T>> batch;
  int groups = 0;
  for (auto const& job : jobs) {
    batch.add(job, static_cast<unsigned>((job.shape.columns - 1) / cuda::warp_size + 1));
    groups = std::max(groups, (job.shape.directions - 1) / direction_group + 1);
  }
  cuda::launch(who, ctx, cuda::sketch_matrices<T>, {batch.blocks(), static_cast<unsigned>(groups)},
               cuda::sketch_warps * cuda::warp_size, batch, pass);
  cuda::launch(who, ctx, cuda::find_supports<T>, static_cast<unsigned>(batch.count), sum_lanes,
               batch, pass);
}

template <class Job>
void for_each_basis(caller who, cuda_context const& ctx, std::int64_t matrices, Job const& job) {
  cuda::launch(who, ctx, cuda::visit_bases<Job>, static_cast<unsigned>(matrices), sum_lanes, job);
}

}  // namespace scape::detail
