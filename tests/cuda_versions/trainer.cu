// SPDX-License-Identifier: Apache-2.0

//! @file
//! What a trainer with its own NCCL communicator instantiates. Compiled and linked, never run.

#include <cuda_bf16.h>
#include <nccl.h>

#include <cstdint>
#include <span>
#include <sstream>

#include <scape/hierarchy/nccl.hpp>
#include <scape/scape.cuh>

#ifdef SCAPE_TEST_OLDEST
static_assert(CUDART_VERSION == 12040 && NCCL_MINOR == 19, "the build found newer headers");
#endif

void train(ncclComm_t native, cudaStream_t stream, scape::layout const& layout,
           std::span<__nv_bfloat16> weights, std::span<__nv_bfloat16> gradient) {
  ncclConfig_t config = NCCL_CONFIG_INITIALIZER;
  config.maxCTAs = 8;
  auto ranks = scape::make_hierarchy(native, scape::detect_nodes, {.config = config});
  auto optimizer =
      scape::make_optimizer<scape::adamw>(ranks, layout, {.register_memory = true}, stream);
  optimizer.step(weights, gradient, {.lr = 1e-3F});
  std::stringstream state;
  optimizer.save(optimizer.context(), state);
  optimizer.load(optimizer.context(), state);
}

void use_masks(scape::cuda_context const& ctx, std::span<scape::mask_word> mask,
               std::span<float> dense, std::span<float> packed, std::int64_t* count) {
  scape::packed_bitmask::count(ctx, mask, count);
  scape::packed_bitmask::gather(ctx, mask, dense, packed);
  scape::packed_bitmask::scatter(ctx, mask, packed, dense);
}

int main() {}
