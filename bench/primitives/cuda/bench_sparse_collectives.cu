// SPDX-License-Identifier: Apache-2.0

//! @file
//! lagged_mask_allgather, sparse_reduce_scatter and single_buffer_moment_rebuild on one of 8 ranks
//! whose peers are mirrors. Each stands beside the same job written with CUB and Thrust, which
//! sends indices and float32 values.

#include <thrust/execution_policy.h>
#include <thrust/for_each.h>
#include <thrust/iterator/counting_iterator.h>
#include <thrust/transform.h>

#include <cstdint>
#include <span>

#include <benchmark/benchmark.h>

#include <scape/lagged_mask_allgather.cuh>
#include <scape/optim/adamw.hpp>
#include <scape/single_buffer_moment_rebuild.cuh>
#include <scape/sparse_reduce_scatter.cuh>

#include "support/device_data.cuh"
#include "support/event_timer.cuh"
#include "support/flagged.cuh"
#include "support/mirror_communicator.cuh"

namespace {

using namespace scape::bench;
using scape::mask_word;
using communicator = mirror_communicator<scape::cuda_context>;
using mask_ring = scape::lagged_mask_allgather<communicator>;

constexpr int ranks = 8;

template <class F>
void thrust_for_each(scape::cuda_context const& ctx, std::int64_t n, F const& f) {
  thrust::for_each_n(thrust::cuda::par_nosync.on(ctx.stream), thrust::counting_iterator<int>(0), n,
                     f);
}

//! A job of elements() elements whose shards all have the same random mask.
struct mirrored_job {
  explicit mirrored_job(benchmark::State const& state)
      : density(density_of(state)), own(ctx, shard, density), plan(layout.plan(density)) {
    for (int p = 0; p < ranks; ++p) copy_mask(mask.data() + p * layout.words_per_shard());
  }
  void copy_mask(mask_word* to) const {
    check(cudaMemcpyAsync(to, own.words.data(), own.words.span().size_bytes(),
                          cudaMemcpyDeviceToDevice, ctx.stream),
          "cudaMemcpyAsync");
  }

  scape::cuda_context ctx = bench_device::get().context();
  std::int64_t shard = elements() / ranks, n = shard * ranks;
  double density;
  scape::layout layout = repeated_layout({{.length = shard}}, ranks);
  random_mask own;
  scape::send_plan plan;
  std::int64_t k = plan.counts[0];
  device_array<mask_word> mask{layout.mask_words()};
  communicator comm{0, ranks};
};

//! Counts the shard's mask and the global one, and the codes as they are written and read.
double mask_bytes(mirrored_job const& job) {
  auto const code_bits = job.density * (2 - std::log2(job.density));
  return (static_cast<double>(job.shard) + static_cast<double>(job.n) * (1 + 2 * code_bits)) / 8;
}

void lagged_mask_allgather(benchmark::State& state) {
  mirrored_job job(state);
  scape::device_buffer const scratch(mask_ring::scratch_bytes(job.layout));
  auto const ctx = bench_device::get().context(scratch.bytes());
  device_array<mask_word> const storage(mask_ring::storage_words(job.layout, 1));
  mask_ring masks(job.layout, 0, 1, storage.span());
  masks.assume_exact_counts();
  job.copy_mask(masks.local(0).data());
  compare(state, mask_bytes(job), [&] {
    masks.start(ctx, job.comm, 0, job.plan);
    masks.wait(ctx, 0);
  });
}

struct set_gathered_bit {
  std::int32_t const* indices;
  std::int64_t k, words;
  mask_word* mask;
  __device__ void operator()(int r) const {
    atomicOr(reinterpret_cast<unsigned long long*>(mask) + r / k * words + indices[r] / 64,
             1ULL << (indices[r] % 64));
  }
};

void lagged_mask_allgather_peer(benchmark::State& state) {
  mirrored_job job(state);
  device_array<std::int32_t> const indices(ranks * job.k);
  flagged_select const list(job.ctx, thrust::counting_iterator<std::int32_t>(0), job.shard,
                            job.own.words.view(), indices.data());
  auto const all = std::as_writable_bytes(indices.span());
  compare(state, mask_bytes(job), [&] {
    list();
    job.comm.all_gather(job.ctx, all.first(all.size() / ranks), all, {});
    check(cudaMemsetAsync(job.mask.data(), 0, job.mask.span().size_bytes(), job.ctx.stream),
          "cudaMemsetAsync");
    thrust_for_each(
        job.ctx, ranks * job.k,
        set_gathered_bit{indices.data(), job.k, job.layout.words_per_shard(), job.mask.data()});
  });
}

//! Counts gradient, residual and mask, 4-bit codes that are written, copied and read, and the sums.
double reduce_bytes(mirrored_job const& job) {
  return static_cast<double>(job.n) * (12 + 1.0 / 8 + job.density * (2 + 4.0 / ranks));
}

void sparse_reduce_scatter(benchmark::State& state) {
  mirrored_job job(state);
  constexpr auto format = scape::wire::float4;
  scape::device_buffer const scratch(
      scape::sparse_reduce_scatter_bytes<scape::cuda_context>(job.layout, job.plan, format));
  auto const ctx = bench_device::get().context(scratch.bytes());
  random_array<float> const gradient(ctx, job.n);
  device_array<float> const residual(job.n), sums(job.k);
  compare(state, reduce_bytes(job), [&] {
    scape::sparse_reduce_scatter(ctx, job.comm, job.layout, job.plan, job.mask.view(),
                                 gradient.view(), residual.span(), 0.1F, sums.span(), format);
  });
}

struct add_gradient {
  __device__ float operator()(float gradient, float residual) const {
    return 0.1F * gradient + residual;
  }
};
struct take_selected {
  std::int32_t const* indices;
  float *residual, *sent;
  __device__ void operator()(int r) const {
    sent[r] = residual[indices[r]];
    residual[indices[r]] = 0;
  }
};
struct sum_ranks {
  float const* received;
  std::int64_t k;
  float* sums;
  __device__ void operator()(int r) const {
    float sum = 0;
    for (int p = 0; p < ranks; ++p) sum += received[p * k + r];
    sums[r] = sum;
  }
};

//! The peers of this primitive and the next get the mask's indices for free.
void sparse_reduce_scatter_peer(benchmark::State& state) {
  mirrored_job job(state);
  random_array<float> const gradient(job.ctx, job.n);
  device_array<float> const residual(job.n), sums(job.k);
  device_array<float> const sent(ranks * job.k), received(ranks * job.k);
  auto const indices = indices_of(job.ctx, job.mask.view(), job.n, ranks * job.k);
  compare(state, reduce_bytes(job), [&] {
    thrust::transform(thrust::cuda::par_nosync.on(job.ctx.stream), gradient.data(),
                      gradient.data() + job.n, residual.data(), residual.data(), add_gradient());
    thrust_for_each(job.ctx, ranks * job.k,
                    take_selected{indices.data(), residual.data(), sent.data()});
    job.comm.exchange(job.ctx, std::as_bytes(sent.span()), {},
                      std::as_writable_bytes(received.span()), {});
    thrust_for_each(job.ctx, job.k, sum_ranks{received.data(), job.k, sums.data()});
  });
}

//! AdamW's state for a shard of elements() elements.
struct shard_state {
  explicit shard_state(benchmark::State const& state)
      : density(density_of(state)), mask(ctx, n, density) {}

  //! Counts the mask, the sums, all ages, and the sectors of m, v and the weights with a set bit.
  [[nodiscard]] double bytes() const {
    return static_cast<double>(n) *
           (1.0 / 8 + 4 * density + 4 + 24 * touched_sectors<float>(density));
  }

  scape::cuda_context ctx = bench_device::get().context();
  std::int64_t n = elements();
  double density;
  random_mask mask;
  random_array<float> sums{ctx, mask.plan.total()}, weights{ctx, n};
  device_array<float> m{n}, v{n};
  device_array<std::uint16_t> age{n};
};

void single_buffer_moment_rebuild(benchmark::State& state) {
  shard_state const s(state);
  scape::device_buffer const scratch(
      scape::single_buffer_moment_rebuild_bytes<scape::cuda_context>(s.mask.layout));
  auto const ctx = bench_device::get().context(scratch.bytes());
  scape::rebuild_schedule<scape::cuda_context> schedule(s.mask.layout, 0);
  scape::moment_state moments;
  moments.m = s.m.span();
  moments.v = s.v.span();
  moments.age = s.age.span();
  schedule.set(ctx, scape::group_arguments{.lr = 1e-3F});
  compare(state, s.bytes(), [&] {
    scape::single_buffer_moment_rebuild<scape::adamw>(ctx, schedule, s.mask.words.view(),
                                                      s.sums.view(), moments,
                                                      std::span<float const>(), s.weights.span());
  });
}

struct one_step_older {
  __device__ std::uint16_t operator()(std::uint16_t age) const { return age + 1; }
};
//! AdamW's step for a coordinate that has waited, with less arithmetic than scape's rule.
struct update_selected {
  std::int32_t const* indices;
  float const* sums;
  float *m, *v, *weights;
  std::uint16_t* age;
  __device__ void operator()(int r) const {
    auto const i = indices[r];
    auto const steps = static_cast<float>(age[i]), gradient = sums[r] / steps;
    auto const first = __powf(0.9F, steps), second = __powf(0.95F, steps);
    auto const mean = first * m[i] + (1 - first) * gradient;
    auto const square = second * v[i] + (1 - second) * gradient * gradient;
    auto const weight = weights[i] - 1e-3F * steps * mean * rsqrtf(square + 1e-16F);
    m[i] = mean;
    v[i] = square;
    weights[i] = weight;
    age[i] = 0;
  }
};

void single_buffer_moment_rebuild_peer(benchmark::State& state) {
  shard_state const s(state);
  auto const k = s.mask.plan.total();
  auto const indices = indices_of(s.ctx, s.mask.words.view(), s.n, k);
  compare(state, s.bytes(), [&] {
    thrust::transform(thrust::cuda::par_nosync.on(s.ctx.stream), s.age.data(), s.age.data() + s.n,
                      s.age.data(), one_step_older());
    thrust_for_each(s.ctx, k,
                    update_selected{indices.data(), s.sums.data(), s.m.data(), s.v.data(),
                                    s.weights.data(), s.age.data()});
  });
}

}  // namespace

BENCHMARK(lagged_mask_allgather)->Apply(at_densities);
BENCHMARK(lagged_mask_allgather_peer)->Apply(at_densities);
BENCHMARK(sparse_reduce_scatter)->Apply(at_densities);
BENCHMARK(sparse_reduce_scatter_peer)->Apply(at_densities);
BENCHMARK(single_buffer_moment_rebuild)->Apply(at_densities);
BENCHMARK(single_buffer_moment_rebuild_peer)->Apply(at_densities);
