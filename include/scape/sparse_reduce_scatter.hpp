// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Brings the values under a common mask to the owners of their shards, who add them up.

#include <cstdint>

#include <scape/concepts.hpp>
#include <scape/detail/fused_step.hpp>
#include <scape/step_plan.hpp>

namespace scape {

//! Accumulates and sends in one pass over gradient and residual:
//!
//!     u = (1 - beta1) * gradient + residual
//!     in the mask:      sent = u rounded to the wire; residual = u - sent
//!     not in the mask:  residual = u
//!
//! then one exchange. The result has what every rank sent of this rank's shard; whoever reads it
//! adds in float, in rank order, so the sums have the same bits on every backend. sent + residual =
//! u exactly, on every wire.
//!
//! @param gradient  n elements of a floating-point type
//! @param residual  n elements
//! @param age       of this rank's shard: the steps since each coordinate was sent
//! @param ctx       scratch: step_memory<context>::scratch_bytes(layout)
template <communicator C, class Gradient>
received_messages sparse_reduce_scatter(typename C::context_type const& ctx, C& comm,
                                        step_plan const& plan, Gradient const* gradient,
                                        float* residual, std::uint16_t* age,
                                        message_buffers const& buffers) {
  detail::caller const who{"sparse_reduce_scatter", comm.rank(), comm.size()};
  detail::expect_fused(who, ctx, comm, plan, buffers);
  auto const& layout = plan.layout;
  detail::expect_disjoint(who,
                          {detail::non_null(who, "residual", residual, layout.size()),
                           detail::non_null(who, "age", age, layout.shard_size(plan.rank)),
                           detail::named_buffer("buffers", buffers.all)},
                          {detail::non_null(who, "gradient", gradient, layout.size()),
                           detail::non_null(who, "mask", plan.mask, layout.mask_words())});
  return detail::fused_reduce_scatter(ctx, comm, plan, gradient, residual, age, buffers,
                                      detail::mask_origin::user);
}

}  // namespace scape
