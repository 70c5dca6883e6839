// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Adds gradients to the residual on a stream, many tensors per launch.

#include <cstdint>
#include <span>

#include <scape/detail/arithmetic/accumulate.hpp>
#include <scape/detail/arithmetic/residual.hpp>
#include <scape/detail/base/backend.hpp>
#include <scape/detail/cuda/launch.cuh>
#include <scape/detail/cuda/tensor_batch.cuh>

namespace scape::detail {

namespace cuda {

inline constexpr int addition_threads = 256;

//! The number of elements that a thread reads with one vector load.
template <class From, class To>
inline constexpr int addition_width = sizeof(From) == 2 && sizeof(To) == 2 ? 8 : 4;

//! A grid-stride loop over packs of `Width` elements, to which both arrays are aligned.
template <int Width, class To, class From>
__device__ void add_packs(addition<From> const& a, float c, std::uint32_t seed, std::int64_t first,
                          std::int64_t stride) {
  auto const* const from = reinterpret_cast<element_pack<From, Width> const*>(a.terms);
  auto* const to = reinterpret_cast<element_pack<To, Width>*>(a.sums);
#pragma unroll 1
  for (auto i = first; i < a.length / Width; i += stride) {
    auto const counter = seed + static_cast<std::uint32_t>(i * Width);
    auto const terms = from[i];
    element_pack<To, Width> sums = {};
    if (!a.overwrites) sums = to[i];
#pragma unroll
    for (unsigned j = 0; j < unsigned{Width}; ++j)
      sums.values[j] = add_scaled(c, terms.values[j], sums.values[j], counter + j);
    to[i] = sums;
  }
}

//! Adds a batch of gradients to the residual, with vector loads where both arrays are aligned.
template <class From, class To>
__global__ void __launch_bounds__(addition_threads)
    add_tensors(tensor_batch<addition<From>> const __grid_constant__ batch, accumulation how) {
  constexpr int width = addition_width<From, To>;
  auto const own = batch.current();
  auto const a = batch.entries[own.entry];
  auto const verdict = how.verdict(a);
  if (verdict.dropped) return;
  auto const seed = how.seed(a);
  auto const thread = std::int64_t{own.block} * addition_threads + threadIdx.x,
             threads = std::int64_t{own.blocks} * addition_threads;
  bool const aligned = reinterpret_cast<std::uintptr_t>(a.terms) % (width * sizeof(From)) == 0 &&
                       reinterpret_cast<std::uintptr_t>(a.sums) % (width * sizeof(To)) == 0;
  if (aligned) add_packs<width, To>(a, verdict.coefficient, seed, thread, threads);
  auto const done = aligned ? a.length / width * width : 0;
  add_packs<1, To>(a, verdict.coefficient, seed, done + thread, threads);
}

}  // namespace cuda

//! Adds up to batch_tensors gradients to the residual in one launch. See host/accumulate.hpp.
template <class From>
void accumulate(caller who, cuda_context const& ctx, std::span<addition<From> const> additions,
                accumulation const& how) {
  std::int64_t total = 0;
  for (auto const& a : additions) total += a.length;
  if (total == 0) return;
  residual_pointer{nullptr, how.to_float}.visit([&]<class To>(To*) {
    constexpr int per_round = cuda::addition_threads * cuda::addition_width<From, To>;
    std::int64_t const per_grid = std::int64_t{cuda::blocks_for(who, total, per_round)} * per_round;
    auto const per_block = (total + per_grid - 1) / per_grid * per_round;
    cuda::tensor_batch<addition<From>> batch;
    for (auto const& a : additions)
      batch.add(a, static_cast<unsigned>((a.length + per_block - 1) / per_block));
    cuda::launch(who, ctx, cuda::add_tensors<From, To>, batch.blocks(), cuda::addition_threads,
                 batch, how);
  });
}

}  // namespace scape::detail
