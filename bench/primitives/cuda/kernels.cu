// SPDX-License-Identifier: Apache-2.0

//! @file
//! Every kernel for the usual types, for the report on registers and spills. Never run.

#include <cuda_bf16.h>

#include <cstdint>
#include <span>

#include <scape/optim/adams.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/sparse_optimizer.cuh>
#include <scape/packed_bitmask.cuh>

#include "support/one_rank.cuh"

namespace {

namespace bits = scape::packed_bitmask;
using scape::bench::one_rank;

template <class Rule, class Weight, class Gradient>
void step(scape::cuda_context const& ctx, one_rank& comm, scape::layout const& layout,
          std::span<std::byte> memory, std::span<Weight> weights, std::span<Gradient> gradient) {
  scape::sparse_optimizer<Rule, one_rank> optimizer(comm, layout, {}, memory);
  optimizer.step(ctx, weights, gradient);
}

template <class Rule, class Weight, class Gradient>
void step_in_buckets(scape::cuda_context const& ctx, one_rank& comm, scape::layout const& layout,
                     std::span<std::byte> memory, std::span<Weight> weights,
                     std::span<Gradient> gradient) {
  scape::sparse_optimizer<Rule, one_rank> optimizer(comm, layout, {.buckets = 1}, memory);
  optimizer.add_gradient(ctx, 0, gradient);
  optimizer.finish_step(ctx, weights);
}

struct is_large {
  __device__ bool operator()(float x) const { return x > 0.9F; }
};

}  // namespace

void use_all_kernels(scape::cuda_context const& ctx, scape::layout const& layout,
                     std::span<scape::mask_word> mask, std::span<std::byte> memory,
                     std::span<float> x, std::span<__nv_bfloat16> b,
                     std::span<std::int32_t> indices, std::int64_t* number) {
  bits::pack_if(ctx, x, is_large(), mask);
  bits::unpack_indices(ctx, mask, indices);
  bits::count(ctx, mask, number);
  bits::gather(ctx, mask, x, x);
  bits::gather(ctx, mask, b, b);
  bits::scatter(ctx, mask, x, x);

  one_rank comm;
  step<scape::adams>(ctx, comm, layout, memory, x, x);
  step<scape::adams>(ctx, comm, layout, memory, b, b);
  step<scape::adamw>(ctx, comm, layout, memory, x, b);
  step<scape::adamw>(ctx, comm, layout, memory, x, x);
  step_in_buckets<scape::adams>(ctx, comm, layout, memory, b, b);
  step_in_buckets<scape::adamw>(ctx, comm, layout, memory, x, x);
}
