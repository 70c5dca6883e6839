// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Spreads what changed on the owners to every rank.

#include <cstddef>
#include <span>

#include <scape/concepts.hpp>
#include <scape/detail/fused_step.hpp>
#include <scape/step_plan.hpp>

namespace scape {

//! One all-gather of the owners' messages; then the weights of the other shards change as they say.
//! All ranks' weights are equal to the bit afterwards, if they were before.
//!
//! @param weights  the model's n weights
//! @param ctx      scratch: step_memory<context>::scratch_bytes(layout)
template <communicator C, class Weight>
void sparse_all_gather(typename C::context_type const& ctx, C& comm, step_plan const& plan,
                       message_buffers const& buffers, Weight* weights) {
  detail::caller const who{"sparse_all_gather", comm.rank(), comm.size()};
  detail::expect_fused(who, ctx, comm, plan, buffers);
  detail::expect_disjoint(who,
                          {detail::non_null(who, "weights", weights, plan.layout.size()),
                           detail::named_buffer("buffers", buffers.all)},
                          {detail::non_null(who, "mask", plan.mask, plan.layout.mask_words())});
  detail::fused_all_gather(ctx, comm, plan, buffers, weights, detail::mask_origin::user);
}

}  // namespace scape
