// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Compiles the documentation's blocks of CUDA code, with what their readers have around them.

#include <cstdint>
#include <functional>
#include <span>
#include <vector>

#include <scape/comm/nccl.hpp>
#include <scape/hierarchy/nccl.hpp>
#include <scape/scape.cuh>

void readme(ncclUniqueId const& id, int rank, int size, scape::layout const& layout,
            scape::sparse_optimizer_options const& options, cudaStream_t stream,
            std::span<float> weights, std::span<float> gradient) {
#include "README_2.inc"
}

void all_reduce(ncclComm_t trainers_comm, cudaStream_t stream, scape::layout const& layout,
                scape::send_plan const& plan, std::span<scape::mask_word> mask,
                std::span<float> gradient, std::span<float> sums) {
#include "collectives_2.inc"
}

void train_on_nodes(ncclComm_t trainers_comm, scape::layout const& layout,
                    scape::sparse_optimizer_options const& options, cudaStream_t stream,
                    std::span<float> weights, std::span<float> gradient, float lr) {
#include "two_levels_2.inc"
}

using nccl_adams = scape::sparse_optimizer<scape::adams, scape::nccl_communicator>;

void cuda_graphs(
    nccl_adams& opt, scape::cuda_context const& ctx, cudaStream_t stream, float lr,
    std::vector<cudaGraphExec_t>& graphs, std::span<float> weights, std::span<float> gradient,
    std::function<cudaGraphExec_t(cudaStream_t, std::function<void()>)> const& capture) {
#include "cuda_1.inc"
}

void offload_residual(scape::nccl_communicator& comm, scape::layout const& layout,
                      scape::sparse_optimizer_options options,
                      scape::device_buffer const& storage) {
  using optimizer = nccl_adams;
#include "cuda_2.inc"
}
