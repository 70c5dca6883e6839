// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Compiles the documentation's blocks of CUDA code, with what their readers have around them, and
//! runs those of docs/cpp/trainer.md.

#include <doctest/doctest.h>

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <functional>
#include <numeric>
#include <random>
#include <span>
#include <thread>
#include <vector>

#include <scape/comm/nccl.hpp>
#include <scape/hierarchy/nccl.hpp>
#include <scape/scape.cuh>

#include "support/nccl_backend.cuh"

namespace manual {

// Its headers are included above.
#include "trainer_1.inc"

void train(ncclComm_t nccl, cudaStream_t stream, std::span<float> weights,
           std::span<float> gradient, int steps) {
  // The gradient of |w|^2 / 2.
  auto const forward_and_backward = [](std::span<float> w, std::span<float> g, cudaStream_t on) {
    scape::testing::enqueue_copy<float>(g, w, on);
  };
  std::vector<scape::parameter_span> const tensors = {
      {.length = 960, .columns = 40},
      {.offset = 960, .length = 40, .policy = scape::span_policy::always, .group = 1}};
  float const lr = 3e-4F;
#include "trainer_2.inc"
}

//! Weights of full rank: damping would shrink the only direction of equal ones.
std::vector<float> random_signs(std::size_t n) {
  std::vector<float> signs(n);
  std::minstd_rand random(static_cast<unsigned>(n));
  for (auto& sign : signs) sign = random() % 2 == 0 ? 1.0F : -1.0F;
  return signs;
}

TEST_CASE("the manual's NCCL program runs on all devices") { CHECK(main() == 0); }

TEST_CASE("the manual's all-reduces and optimizer work over a borrowed communicator") {
  using scape::testing::device_array;
  scape::testing::nccl_backend::ranks(2, [](scape::nccl_communicator& owner) {
    auto const nccl = owner.native_handle();
    scape::cuda_stream const stream;
    std::vector<float> const ones(1000, 1), signs = random_signs(1000);
    device_array<float> const gradient(ones), weights(signs), sums(100);
    all_reduce_selected(nccl, stream.get(), gradient.span());
    auto expected = ones;
    for (std::size_t i = 0; i < expected.size(); i += 10) expected[i] = 2;
    CHECK(gradient.read() == expected);

    scape::layout const layout(1000, 2);
    scape::cuda_context const ctx(stream.get(), {});
    device_array<scape::mask_word> const mask(layout.mask_words());
    scape::pack_global_mask(ctx, layout, every_tenth{}, mask.span());
    auto const plan = scape::plan_from_mask(ctx, layout, mask.span());
    scape::device_buffer const scratch(
        scape::sparse_all_reduce_bytes<scape::cuda_context>(layout, plan, scape::wire::float8));
    scape::nccl_communicator_ref comm(nccl);
    scape::cuda_context const with_scratch(stream.get(), scratch.bytes());
    scape::sparse_all_reduce(with_scratch, comm, layout, plan, mask.span(), gradient.span(),
                             sums.span(), scape::wire::float8);
    scape::synchronize(ctx, comm);
    CHECK(sums.read() == std::vector<float>(100, 4));

    train(nccl, stream.get(), weights.span(), gradient.span(), 12);
    auto left = weights.read();  // of each weight
    for (std::size_t i = 0; i < left.size(); ++i) left[i] *= signs[i];
    CHECK(std::accumulate(left.begin(), left.end(), 0.0) < 1000);
    CHECK(std::ranges::max(left) < 1.002F);  // a damped change spreads over its row
    CHECK(std::ranges::min(left) < 0.998F);
    CHECK(std::ranges::min(left) > 0.98F);
  });
}

}  // namespace manual

void train_on_nodes(ncclComm_t trainers_comm, scape::layout const& layout,
                    scape::sparse_optimizer_options const& options, cudaStream_t stream,
                    std::span<float> weights, std::span<float> gradient, float lr) {
#include "sites_5.inc"
}

void nccl_settings(ncclComm_t nccl) {
#include "cuda_1.inc"
}

using nccl_adams = scape::sparse_optimizer<scape::adams, scape::nccl_communicator>;

void cuda_graphs(
    nccl_adams& opt, scape::cuda_context const& ctx, cudaStream_t stream, float lr,
    std::vector<cudaGraphExec_t>& graphs, std::span<float> weights, std::span<float> gradient,
    std::function<cudaGraphExec_t(cudaStream_t, std::function<void()>)> const& capture) {
#include "cuda_2.inc"
}

void offload_residual(scape::nccl_communicator& comm, scape::layout const& layout,
                      scape::sparse_optimizer_options options,
                      scape::device_buffer const& storage) {
  using optimizer = nccl_adams;
#include "cuda_3.inc"
}
