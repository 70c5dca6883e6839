// SPDX-License-Identifier: Apache-2.0
// NCCL calls written against release 0.3. It is frozen, and only compiled.
#include <chrono>
#include <span>

#include <scape/comm/nccl.hpp>
#include <scape/hierarchy/nccl.hpp>

int const* sum_over_a_part(ncclComm_t trainers, scape::cuda_context const& ctx,
                           std::span<float> values) {
  static auto part = scape::nccl_communicator::split(trainers, /*color=*/0, /*key=*/0,
                                                     {.startup_deadline = std::chrono::minutes(1)});
  scape::nccl_handle const handle = part.all_reduce(ctx, values, values), copy = handle;
  copy.wait(ctx);
  auto ranks = scape::make_hierarchy(trainers);
  ranks.within_node().synchronize(ctx);
  return part.failure_flag();
}
