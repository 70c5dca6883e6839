// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Waits for enqueued primitives, and reports the errors that their CUDA kernels have detected.

#include <scape/concepts.hpp>
#include <scape/detail/host/runtime.hpp>

namespace scape {

//! Waits for the context's work, at most for the communicator's timeout. Does nothing on the host,
//! where primitives throw at once.
//!
//! On CUDA, masks are validated by kernels. An invalid mask sets a per-device error flag, after
//! which that call and all later collectives and rebuilds on the device write nothing. This
//! function clears the flag and throws what the host backend would have thrown: argument_error, or
//! peer_error if a peer's mask was invalid. The synchronize() methods of nccl_communicator,
//! cuda_stream and sparse_optimizer do the same.
template <communicator C>
void synchronize(typename C::context_type const& ctx, C& comm) {
  detail::runtime<typename C::context_type>::synchronize({"synchronize", comm.rank(), comm.size()},
                                                         ctx, comm);
}

//! Waits for the context's work and reports its errors, without a timeout. Use this overload for
//! work that involves no other rank.
template <execution_context Context>
void synchronize(Context const& ctx) {
  struct {
  } no_communicator;
  detail::runtime<Context>::synchronize("synchronize", ctx, no_communicator);
}

}  // namespace scape
