// SPDX-License-Identifier: Apache-2.0

//! @file
//! Packing, counting and moving under a mask on a device, beside CUB and Thrust.

#include <thrust/execution_policy.h>
#include <thrust/scatter.h>
#include <thrust/transform.h>

#include <cstdint>
#include <cub/device/device_reduce.cuh>
#include <cuda/std/functional>

#include <benchmark/benchmark.h>

#include <scape/packed_bitmask.cuh>

#include "support/device_data.cuh"
#include "support/event_timer.cuh"
#include "support/flagged.cuh"

namespace {

namespace bits = scape::packed_bitmask;
using namespace scape::bench;
using scape::mask_word;

struct is_large {
  __device__ bool operator()(float x) const { return fabsf(x) > 0.9F; }
};

//! Pack reads 4 n bytes and writes n / 8.
void pack_if(benchmark::State& state) {
  auto const n = elements();
  auto const ctx = bench_device::get().context();
  random_array<float> const values(ctx, n);
  device_array<mask_word> const mask(scape::mask_words(n));
  compare(state, static_cast<double>(n) * (4 + 1.0 / 8),
          [&] { bits::pack_if(ctx, values.view(), is_large(), mask.span()); });
}

//! Thrust has no bits, so it writes a byte per element.
void pack_if_peer(benchmark::State& state) {
  auto const n = elements();
  auto const ctx = bench_device::get().context();
  random_array<float> const values(ctx, n);
  device_array<bool> const flags(n);
  compare(state, static_cast<double>(n) * (4 + 1.0 / 8), [&] {
    thrust::transform(thrust::cuda::par_nosync.on(ctx.stream), values.data(), values.data() + n,
                      flags.data(), is_large());
  });
}

void count(benchmark::State& state) {
  auto const n = elements();
  auto const ctx = bench_device::get().context();
  random_mask const mask(ctx, n, 0.1);
  device_array<std::int64_t> const result(1);
  compare(state, static_cast<double>(n) / 8,
          [&] { bits::count(ctx, mask.words.view(), result.data()); });
}

struct set_bits {
  __device__ std::int64_t operator()(mask_word word) const { return __popcll(word); }
};

void count_peer(benchmark::State& state) {
  auto const n = elements();
  auto const ctx = bench_device::get().context();
  random_mask const mask(ctx, n, 0.1);
  device_array<std::int64_t> const result(1);
  auto const reduce = [&](std::byte* temporary, std::size_t bytes) {
    check(cub::DeviceReduce::TransformReduce(temporary, bytes, mask.words.data(), result.data(),
                                             scape::mask_words(n), cuda::std::plus<>(), set_bits(),
                                             std::int64_t{0}, ctx.stream),
          "cub::DeviceReduce");
    return bytes;
  };
  scape::device_buffer const temporary(reduce(nullptr, 0));
  compare(state, static_cast<double>(n) / 8,
          [&] { reduce(temporary.bytes().data(), temporary.bytes().size()); });
}

//! Gather reads the mask and the sectors with a set bit and writes the values; scatter the reverse.
double moved_bytes(double density) {
  return static_cast<double>(elements()) *
         (1.0 / 8 + 4 * touched_sectors<float>(density) + 4 * density);
}

//! Calls move(context, mask, vector, packed).
template <class Move>
void compare_move(benchmark::State& state, Move const& move) {
  auto const n = elements();
  scape::device_buffer const scratch(bits::scratch_bytes(n));
  auto const ctx = bench_device::get().context(scratch.bytes());
  random_mask const mask(ctx, n, density_of(state));
  random_array<float> const vector(ctx, n);
  device_array<float> const packed(mask.plan.total());
  compare(state, moved_bytes(density_of(state)),
          [&] { move(ctx, mask.words.view(), vector.span(), packed.span()); });
}

void gather(benchmark::State& state) {
  compare_move(state, [](auto const& ctx, auto mask, auto vector, auto packed) {
    bits::gather(ctx, mask, vector, packed);
  });
}

void scatter(benchmark::State& state) {
  compare_move(state, [](auto const& ctx, auto mask, auto vector, auto packed) {
    bits::scatter(ctx, mask, packed, vector);
  });
}

void gather_flagged(benchmark::State& state) {
  auto const ctx = bench_device::get().context();
  random_mask const mask(ctx, elements(), density_of(state));
  random_array<float> const vector(ctx, elements());
  device_array<float> const packed(mask.plan.total());
  flagged_select const select(ctx, vector.data(), elements(), mask.words.view(), packed.data());
  compare(state, moved_bytes(density_of(state)), select);
}

//! Thrust gets the mask's indices for free.
void scatter_peer(benchmark::State& state) {
  auto const ctx = bench_device::get().context();
  random_mask const mask(ctx, elements(), density_of(state));
  auto const k = mask.plan.total();
  random_array<float> const vector(ctx, elements()), packed(ctx, k);
  auto const indices = indices_of(ctx, mask.words.view(), elements(), k);
  compare(state, moved_bytes(density_of(state)), [&] {
    thrust::scatter(thrust::cuda::par_nosync.on(ctx.stream), packed.data(), packed.data() + k,
                    indices.data(), vector.data());
  });
}

}  // namespace

BENCHMARK(pack_if)->UseManualTime();
BENCHMARK(pack_if_peer)->UseManualTime();
BENCHMARK(count)->UseManualTime();
BENCHMARK(count_peer)->UseManualTime();
BENCHMARK(gather)->Apply(at_densities);
BENCHMARK(gather_flagged)->Apply(at_densities);
BENCHMARK(scatter)->Apply(at_densities);
BENCHMARK(scatter_peer)->Apply(at_densities);
