// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! hierarchical_optimizer over CUDA communicators.

#include <scape/optim/hierarchical_optimizer.hpp>
#include <scape/optim/make_optimizer.cuh>

namespace scape {

//! Returns a hierarchical optimizer that allocates on the current device and enqueues its steps on
//! `stream`. `ranks` and `stream` must outlive it. Throws argument_error if the options are invalid
//! or if `ranks` or `stream` belongs to another device, cuda_error if memory runs out, and
//! nccl_error if options.register_memory fails. Does not communicate.
template <update_rule Rule, cuda_communicator C, cuda_communicator Between>
[[nodiscard]] owning_hierarchical_optimizer<Rule, C, Between> make_optimizer(
    hierarchy<C, Between>& ranks, layout const& layout, sparse_optimizer_options const& options,
    cudaStream_t stream) {
  cuda_context const where(stream, {});
  detail::expect_device_of({"make_optimizer", ranks.rank(), ranks.size()}, where,
                           ranks.within_node());
  return {ranks, layout, options, where};
}

}  // namespace scape
