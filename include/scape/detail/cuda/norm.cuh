// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Gradient norms on a stream. See host/norm.hpp, and arithmetic/norm.hpp for the order of
//! additions.

#include <algorithm>
#include <concepts>
#include <cstdint>
#include <span>

#include <scape/detail/arithmetic/norm.hpp>
#include <scape/detail/arithmetic/step_state.hpp>
#include <scape/detail/cuda/reduce.cuh>
#include <scape/detail/cuda/tensor_batch.cuh>
#include <scape/detail/cuda/vector.cuh>

namespace scape::detail {

namespace cuda {

static_assert(tile_windows == warp_size && sum_lanes == window_threads);

//! Sums x over the warp into lane 0. cub::WarpReduce is not used because it does not guarantee an
//! order of additions, and the host must reproduce that order.
[[nodiscard]] __device__ inline double warp_sum(double x) {
  for (int step = warp_size / 2; step > 0; step /= 2) x += __shfl_down_sync(~0U, x, step);
  return x;
}

//! The sum over the tiles, which the last block to finish computes.
struct tile_sums {
  double* of_tile;
  std::int64_t tiles;
  unsigned* finished;
  unsigned blocks;  //!< the total number of blocks in all launches that contribute to the sum
  double* total;

  //! The last block to arrive adds up the tiles' sums. All threads must call this, and it returns
  //! true only on the thread that wrote the total.
  __device__ bool finish() const {
    if (!is_last_block(finished, blocks)) return false;
    __shared__ double sums[sum_lanes];
    auto const lane = static_cast<int>(threadIdx.x);
    double sum = 0;
#pragma unroll 8  // loads under way
    for (std::int64_t i = lane; i < tiles; i += sum_lanes) sum += of_tile[i];
    for (int step = sum_lanes / 2; step >= warp_size; step /= 2) {
      if (lane >= step && lane < 2 * step) sums[lane] = sum;
      __syncthreads();
      if (lane < step) sum += sums[lane + step];
    }
    if (lane >= warp_size) return false;
    sum = warp_sum(sum);
    if (lane == 0) *total = sum;
    return lane == 0;
  }
};

//! Consecutive ranges of for_each_range(), as a kernel parameter.
struct norm_ranges {
  static constexpr int capacity = shard_table::capacity;
  static_assert(capacity % tile_windows == 0, "no tile may span two launches");
  int count = 0;
  int windows = 0;         //!< the number of windows per range
  std::int64_t words = 0;  //!< the number of words of `trained` per range
  mask_word const* trained = nullptr;
  std::int64_t first_tile = 0;
  std::int64_t begin[capacity + 1] = {};
};

//! Adds the squares of a window's elements to N of the window's 32 partial sums, starting with sum
//! number `column`. Element i belongs to partial sum i mod 32.
template <class Window, int N>
__device__ void add_columns(Window const& gradient, int length, mask_word const* trained,
                            int column, double (&sums)[N]) {
  using element = pointee<Window>;
  auto const add = [&](int k, element g) {
    auto const x = static_cast<double>(static_cast<float>(g));
    sums[k] = fmadd(x, x, sums[k]);
  };
  bool whole = length == window_length && takes_vectors(gradient);
  if (trained != nullptr && length == window_length) {
    mask_word all = ~mask_word{0}, any = 0;
#pragma unroll
    for (int w = 0; w < window_words; ++w) {
      all &= trained[w];
      any |= trained[w];
    }
    if (any == 0) return;
    whole = whole && all == ~mask_word{0};
  }
  if (whole) {
    constexpr int batch = 8;
#pragma unroll 1
    for (int first = 0; first < window_rows; first += batch) {
      packed_vector<element> rows[batch];
#pragma unroll
      for (int r = 0; r < batch; ++r)
        rows[r].load(address_of(gradient) + ((first + r) * warp_size + column));
#pragma unroll
      for (int i = 0; i < batch * N; ++i) add(i % N, rows[i / N][i % N]);
    }
    return;
  }
#pragma unroll 1
  for (int i = column; i < length; i += warp_size) {
    auto const bits =
        trained == nullptr ? ~mask_word{0} : trained[i / mask_word_bits] >> (i % mask_word_bits);
    element row[N];
#pragma unroll
    for (int k = 0; k < N; ++k)
      row[k] = i + k < length && (bits >> k & 1) != 0 ? gradient[i + k] : element(0.0F);
#pragma unroll
    for (int k = 0; k < N; ++k) add(k, row[k]);
  }
}

//! Returns, on lane 0, the sum of squares of one tile of windows, of which only the first `windows`
//! > 0 exist. Each thread holds one vector's worth of a window's 32 partial sums, so 8 or 4 threads
//! share a window. add_window(window in the tile, column, sums) must call add_columns().
template <class Element, class AddWindow>
__device__ double square_of_tile(std::int64_t windows, AddWindow const& add_window) {
  constexpr int length = vector_length<Element>, team = warp_size / length, teams = length;
  auto const lane = lane_index();
  double of_window = 0;  // lane l holds the sum for window l of the tile
#pragma unroll 1
  for (int first = 0; first < tile_windows && first < windows; first += teams) {
    double sums[length] = {};
    if (auto const own = first + lane / team; own < windows)
      add_window(own, lane % team * length, sums);
#pragma unroll
    for (int step = warp_size / 2; step > 0; step /= 2) {
#pragma unroll
      for (int k = 0; k < length; ++k) {
        if (step >= length) {
          sums[k] += __shfl_down_sync(~0U, sums[k], step / length);
        } else if (k < step) {
          sums[k] += sums[k + step];
        }
      }
    }
    auto const sum = __shfl_sync(~0U, sums[0], lane % teams * team);
    if (lane >= first && lane < first + teams) of_window = sum;
  }
  return warp_sum(of_window);
}

//! Computes the gradient's squared norm, with one warp per tile of windows.
template <class Gradient, class Bound>
__global__ void __launch_bounds__(window_threads, 3)
    squared_norm(norm_ranges const __grid_constant__ ranges, Gradient gradient, tile_sums out,
                 Bound bound) {
  auto const tile = std::int64_t{blockIdx.x} * window_warps + warp_index();
  auto const add_window = [&](int own, int column, auto& sums) {
    auto const window = tile * tile_windows + own;
    auto const r = ranges.count == 1 ? 0 : window / ranges.windows;
    auto const index = window - r * ranges.windows, begin = ranges.begin[r] + index * window_length;
    auto const left = ranges.begin[r + 1] - begin;
    if (left <= 0) return;
    auto const* const trained = ranges.trained == nullptr
                                    ? nullptr
                                    : ranges.trained + r * ranges.words + index * window_words;
    auto const count = static_cast<int>(min(left, window_length));
    add_columns(window_at(gradient, begin, count), count, trained, column, sums);
  };
  auto const windows = std::int64_t{ranges.count} * ranges.windows - tile * tile_windows;
  if (windows > 0) {
    auto const sum = square_of_tile<pointee<Gradient>>(windows, add_window);
    if (lane_index() == 0) out.of_tile[ranges.first_tile + tile] = sum;
  }
  if (out.finish() && bound.state != nullptr) bound();
}

template <class T>
struct normed_tensor {
  T const* values;
  std::int64_t length;
  double* of_tile;
};

//! Computes each tensor's squared norm, with one warp per tile and at least one block per tensor.
template <class T, class Then>
__global__ void __launch_bounds__(window_threads, 3)
    squared_norms(tensor_batch<normed_tensor<T>> const __grid_constant__ batch, tensor_norm* norms,
                  Then then) {
  auto const own = batch.current();
  auto const tensor = batch.entries[own.entry];
  auto const tile = std::int64_t{own.block} * window_warps + warp_index();
  auto const add_window = [&](int window, int column, auto& sums) {
    auto const begin = (tile * tile_windows + window) * window_length;
    add_columns(tensor.values + begin, static_cast<int>(min(tensor.length - begin, window_length)),
                nullptr, column, sums);
  };
  auto const windows = window_count(tensor.length);
  if (windows > tile * tile_windows) {
    auto const sum = square_of_tile<T>(windows - tile * tile_windows, add_window);
    if (lane_index() == 0) tensor.of_tile[tile] = sum;
  }
  auto& norm = norms[own.entry];
  tile_sums const out{tensor.of_tile, tile_count(windows), &norm.finished_blocks, own.blocks,
                      &norm.square};
  if (out.finish()) then(own.entry);
}

//! Sums the ranks' messages and computes the squared norm of the mean gradient, with one block per
//! tile. The sums are also written to `stored` unless it is null. For `ranges`, see measure_job.
template <class Code>
__global__ void __launch_bounds__(window_threads, 4)
    measure(shard_entry shard, ranked_mask ranks, received_messages received, float* stored,
            std::uint16_t const* age, step_state const* state, layout::group_range const* ranges,
            std::int64_t range_count, tile_sums out) {
  __shared__ double squares[tile_windows];
  auto const first = static_cast<int>(blockIdx.x) * tile_windows;
  auto const last = state->skipped
                        ? first
                        : min(first + tile_windows, static_cast<int>(window_count(shard.length)));
  if (first < last && stored != nullptr) sum_tile<Code>(shard, ranks, first, received, stored);
  __syncthreads();
  for_each_window(
      shard, ranks, first + warp_index(), last, window_warps, [&](warp_window const& w) {
        auto const* const sums = window_sums<Code>(w, shard, received, stored);
        auto const* const at = w.list();
        double square = 0;
        auto const* range = ranges == nullptr ? nullptr : range_of(ranges, range_count, w.begin);
        w.for_each_value([&](int r) {
          while (range != nullptr && range->range.end <= w.begin + at[r]) ++range;
          if (range != nullptr && range->updates) return;
          auto const tau = static_cast<float>(age[w.begin + at[r]]);
          square =
              add_square(square, mean_gradient(sums[r] * state->mean, tau, state->scalars), tau);
        });
        square = warp_sum(square);
        if (w.lane == 0) squares[w.index - first] = square;
      });
  __syncthreads();
  if (warp_index() == 0 && out.tiles > 0) {
    auto const sum = warp_sum(first + lane_index() < last ? squares[lane_index()] : 0);
    if (lane_index() == 0) out.of_tile[blockIdx.x] = sum;
  }
  out.finish();
}

}  // namespace cuda

template <class Gradient, class Bound>
void own_norm(caller who, cuda_context const& ctx, norm_shape const& shape,
              mask_word const* trained, Gradient const& gradient, step_state const* state,
              Bound const& bound) {
  cuda::norm_ranges ranges;
  int left = trained == nullptr ? 1 : shape.shards();
  auto const windows = window_count(trained == nullptr ? shape.size() : shape.longest);
  ranges.windows = static_cast<int>(windows);
  ranges.words = mask_words(shape.longest);
  // At least one block is launched even for no elements, because a block must write the total.
  auto const blocks = [&](int count) {
    return static_cast<unsigned>(cuda::tile_count(count * windows) / cuda::window_warps + 1);
  };
  auto const tiles = cuda::tile_count(left * windows);
  cuda::tile_sums out{arena(ctx.scratch, who).take<double>(tiles).data(), tiles,
                      &state->finished_blocks, 0, bound.square};
  for (int n = left; n > 0; n -= ranges.capacity)
    out.blocks += blocks(std::min(n, ranges.capacity));
  for_each_range(
      shape, trained,
      [&](std::int64_t begin, std::int64_t n, mask_word const* bits, std::int64_t before) {
        if (ranges.count == 0) {
          ranges.trained = bits;
          ranges.first_tile = before / tile_windows;
          ranges.begin[0] = begin;
        }
        ranges.begin[++ranges.count] = begin + n;
        if (--left > 0 && ranges.count < ranges.capacity) return;
        cuda::launch(who, ctx, cuda::squared_norm<Gradient, Bound>, blocks(ranges.count),
                     cuda::window_threads, ranges, gradient, out, bound);
        ranges.count = 0;
      });
}

//! Computes the squared norms of up to batch_tensors tensors in one launch. Needs one double of
//! scratch memory per tile of each tensor.
template <class T, class Then>
void own_norms(caller who, cuda_context const& ctx, std::span<std::span<T const> const> tensors,
               tensor_norm* norms, Then const& then) {
  auto const tiles_of = [](std::span<T const> tensor) {
    return cuda::tile_count(window_count(std::ssize(tensor)));
  };
  std::int64_t all_tiles = 0;
  for (auto const tensor : tensors) all_tiles += tiles_of(tensor);
  auto* of_tile = arena(ctx.scratch, who).take<double>(all_tiles).data();
  cuda::tensor_batch<cuda::normed_tensor<T>> batch;
  for (auto const tensor : tensors) {
    auto const tiles = tiles_of(tensor);
    auto const blocks =
        static_cast<unsigned>((tiles + cuda::window_warps - 1) / cuda::window_warps);
    batch.add({tensor.data(), std::ssize(tensor), of_tile}, std::max(blocks, 1U));
    of_tile += tiles;
  }
  cuda::launch(who, ctx, cuda::squared_norms<T, Then>, batch.blocks(), cuda::window_threads, batch,
               norms, then);
}

//! See host/norm.hpp. Scratch memory is sized for a dense step, so a sparse step leaves some
//! unused. The gradient sums are cached there only if they fit, so caching never needs extra
//! memory.
//! It is a template so that only its callers compile its kernels.
template <std::same_as<cuda_context> Context>
float const* sum_and_measure(caller who, Context const& ctx, masked_shards const& shard,
                             measure_job const& job, arena& scratch) {
  auto const tiles = cuda::tile_count(window_count(shard.length(0)));
  auto* const of_tile = scratch.take<double>(tiles).data();
  bool const keeps = job.received.ranks > 1 &&
                     saturated_bytes(shard.count(0), sizeof(float)) <= scratch.rest().size();
  auto* const sums = keeps ? scratch.take<float>(shard.count(0)).data() : nullptr;
  if (job.square != nullptr) {
    auto const blocks = std::max(static_cast<unsigned>(tiles), 1U);
    cuda::tile_sums const out{of_tile, tiles, &job.state->finished_blocks, blocks, job.square};
    with_code(job.format, [&]<class Code>(Code) {
      cuda::launch(who, ctx, cuda::measure<Code>, blocks, cuda::window_threads,
                   cuda::first_entry(shard, job.format), cuda::ranked(shard), job.received, sums,
                   job.age, job.state, job.ranges,
                   std::ssize(shard.layout->group_ranges(shard.first)), out);
    });
  } else if (sums != nullptr) {
    reduce_messages(who, ctx, shard, job.format, job.received, sums);
  }
  return sums;
}

}  // namespace scape::detail
