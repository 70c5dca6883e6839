// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Gradient norms on a stream. See host/norm.hpp.

#include <concepts>
#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/detail/cuda/reduce.cuh>
#include <scape/detail/norm.hpp>
#include <scape/detail/step_state.hpp>
#include <scape/step_plan.hpp>

namespace scape::detail {

namespace cuda {

//! Not cub::WarpReduce, which does not promise the order of additions that the host repeats.
[[nodiscard]] __device__ inline double warp_sum(double x) {
  for (int step = warp_size / 2; step > 0; step /= 2) x += __shfl_down_sync(~0U, x, step);
  return x;
}

//! A warp for each window.
template <class Gradient>
__global__ void squared_norm(Gradient const* gradient, std::int64_t n, mask_word const* trained,
                             double* squares) {
  auto const step = std::int64_t{gridDim.x} * blockDim.x;
  auto const lane = static_cast<int>(threadIdx.x) % warp_size;
  for (auto i = std::int64_t{blockIdx.x} * blockDim.x + threadIdx.x;
       i / warp_size < window_count(n); i += step) {
    auto const window = i / warp_size;
    double sum = 0;
    for (int r = 0; r < window_rows; ++r) {
      auto const j = window * window_length + std::int64_t{r} * warp_size + lane;
      if (j >= n || !is_trained(trained, j)) continue;
      auto const x = static_cast<double>(static_cast<float>(gradient[j]));
      sum = fmadd(x, x, sum);
    }
    sum = warp_sum(sum);
    if (lane == 0) squares[window] = sum;
  }
}

template <class Code>
__global__ void __launch_bounds__(window_threads)
    measure(shard_table shard, ranked_mask ranks, bool const* skip, received_messages received,
            std::uint16_t const* age, step_state const* state, double* squares) {
  summed_messages<Code> const sums{received, shard.scales[0]};
  for_each_window(shard, ranks, [&](int, warp_window const& w) {
    double square = 0;
    for (int r = 0; r < window_rows; ++r) {
      bool const set = w.set(r);
      auto const rank = w.rank(r);
      if (!set || is_skipped(skip)) continue;
      auto const i = w.element(r);
      auto const tau = static_cast<float>(age[i]);
      square =
          add_square(square, mean_gradient(sums(w, rank) * state->mean, tau, state->scalars), tau);
    }
    square = warp_sum(square);
    if (w.lane == 0) squares[w.index] = square;
  });
}

//! One block.
template <int Lanes>
__global__ void __launch_bounds__(Lanes)
    add_squares(double const* squares, std::int64_t count, double* sum) {
  __shared__ double sums[Lanes];
  auto const lane = static_cast<int>(threadIdx.x);
  double total = 0;
#pragma unroll 8  // loads under way
  for (std::int64_t i = lane; i < count; i += Lanes) total += squares[i];
  sums[lane] = total;
  for (int step = Lanes / 2; step > 0; step /= 2) {
    __syncthreads();
    if (lane < step) sums[lane] += sums[lane + step];
  }
  if (lane == 0) *sum = sums[0];
}

}  // namespace cuda

inline void add_squares(caller who, cuda_context const& ctx, std::span<double const> squares,
                        double* sum) {
  cuda::launch(who, ctx, cuda::add_squares<sum_lanes>, 1, sum_lanes, squares.data(),
               std::ssize(squares), sum);
}

template <class Gradient>
void squared_norm(caller who, cuda_context const& ctx, layout const& layout,
                  mask_word const* trained, Gradient const* gradient, double* square) {
  arena scratch(ctx.scratch, who);
  auto const squares = scratch.take<double>(most_windows(layout));
  auto const windows = for_each_range(
      layout, trained,
      [&](std::int64_t begin, std::int64_t n, mask_word const* bits, std::int64_t before) {
        cuda::launch(who, ctx, cuda::squared_norm<Gradient>,
                     cuda::blocks_for(who, window_count(n), cuda::window_threads / cuda::warp_size),
                     cuda::window_threads, gradient + begin, n, bits, squares.data() + before);
      });
  add_squares(who, ctx, squares.first(static_cast<std::size_t>(windows)), square);
}

//! A template, so that only its callers compile the kernels.
void measure(caller who, std::same_as<cuda_context> auto const& ctx, step_plan const& s,
             received_messages const& received, std::uint16_t const* age, double* square) {
  arena scratch(ctx.scratch, who);
  auto const squares = scratch.take<double>(window_count(s.layout.shard_size(s.rank)));
  auto shard = shards_of(s).only(s.rank);
  mask_index<cuda_context>::build(who, ctx, shard, scratch);
  with_code(s.format, [&]<class Code>(Code) {
    cuda::launch_over_shards(who, ctx, shard, {s.format, nullptr}, cuda::measure<Code>, received,
                             age, s.state, squares.data());
  });
  add_squares(who, ctx, squares, square);
}

}  // namespace scape::detail
