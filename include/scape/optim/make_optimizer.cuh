// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! make_optimizer for CUDA communicators.

#include <scape/optim/make_optimizer.hpp>
#include <scape/optim/sparse_optimizer.cuh>

namespace scape {

//! Returns an optimizer that allocates on the current device and enqueues its steps on `stream`.
//! `comm` and `stream` must outlive it. Throws argument_error if the options are invalid or if
//! `comm` or `stream` belongs to another device, cuda_error if memory runs out, and nccl_error if
//! options.register_memory fails. Does not communicate.
template <update_rule Rule, cuda_communicator C>
[[nodiscard]] owning_optimizer<Rule, C> make_optimizer(C& comm, layout const& layout,
                                                       sparse_optimizer_options const& options,
                                                       cudaStream_t stream) {
  cuda_context const where(stream, {});
  detail::expect_device_of({"make_optimizer", comm.rank(), comm.size()}, where, comm);
  return {comm, layout, options, where};
}

}  // namespace scape
