// SPDX-License-Identifier: Apache-2.0
#include <scape/optim/sparse_optimizer.cuh>

#include "device_problem.hpp"
#include "optimizer.hpp"

namespace {
__global__ void probe() {}
}  // namespace

void const* scape::pytorch::probe_kernel() { return reinterpret_cast<void const*>(&probe); }

template std::unique_ptr<scape::pytorch::optimizer>
scape::pytorch::make_optimizer<scape::cuda_context>(std::string_view, std::vector<tensor> const&,
                                                    sparse_optimizer_options const&, process_group,
                                                    int, layout_options const&, vectors,
                                                    node_group);
