// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Waiting for the primitives, and for the errors that only a device can find.

#include <scape/concepts.hpp>
#include <scape/detail/host/runtime.hpp>

namespace scape {

//! Waits for the context's work, at most for the communicator's timeout. Does nothing on the host,
//! where primitives throw at once.
//!
//! On CUDA, kernels check the bits of a mask. A wrong one raises a flag of the device, and that
//! call and all later collectives and rebuilds on the device write nothing. This function lowers
//! the flag and throws what the host would have thrown: argument_error, or peer_error for a peer's
//! mask. So does synchronize() of nccl_communicator, cuda_stream and sparse_optimizer.
template <communicator C>
void synchronize(typename C::context_type const& ctx, C& comm) {
  detail::runtime<typename C::context_type>::synchronize({"synchronize", comm.rank(), comm.size()},
                                                         ctx, comm);
}

//! The same without a timeout, for work that involves no peer.
template <execution_context Context>
void synchronize(Context const& ctx) {
  struct {
  } no_communicator;
  detail::runtime<Context>::synchronize("synchronize", ctx, no_communicator);
}

}  // namespace scape
