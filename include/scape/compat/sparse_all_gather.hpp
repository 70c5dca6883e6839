// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The typed and the fused overload of sparse_all_gather.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <span>
#include <type_traits>

#include <scape/compat/sparse_reduce_scatter.hpp>
#include <scape/sparse_all_gather.hpp>

namespace scape {

//! The typed form (see sparse_reduce_scatter.hpp): in place, for any trivially copyable type.
//!
//! @param ctx  scratch: sparse_collective_bytes<T>
template <communicator C, class T>
requires std::is_trivially_copyable_v<T> SCAPE_DEPRECATED("use the form with a wire format")
void sparse_all_gather(typename C::context_type const& ctx, C& comm, layout const& layout,
                       send_plan const& plan, std::span<mask_word const> mask,
                       std::span<T> vector) {
  detail::collective_call<C> const call("sparse_all_gather", ctx, comm, layout, plan, mask);
  call.expect_gather(vector);
  detail::typed_transfer<C, T>(call).all_gather(vector.data());
}

// The fused form, with a step_plan from step_memory. Pointers carry no lengths, so it checks only
// the mask, null pointers and overlaps.

//! One all-gather of the owners' messages; then the weights of the other shards change as they say.
//! All ranks' weights are equal to the bit afterwards, if they were before.
//!
//! @param weights  the model's n weights
//! @param ctx      scratch: step_memory<context>::scratch_bytes(layout)
template <communicator C, class Weight>
SCAPE_DEPRECATED("use the form with a wire format")
void sparse_all_gather(typename C::context_type const& ctx, C& comm, step_plan const& plan,
                       message_buffers const& buffers, Weight* weights) {
  detail::caller const who{"sparse_all_gather", comm.rank(), comm.size()};
  detail::expect_fused(who, ctx, comm, plan, buffers);
  detail::expect_disjoint(who,
                          {detail::non_null(who, "weights", weights, plan.layout.size()),
                           detail::named_buffer("buffers", buffers.all)},
                          {detail::non_null(who, "mask", plan.mask, plan.layout.mask_words())});
  if (comm.size() == 1) return;
  auto const shards = detail::shards_of(plan);
  auto transfer = detail::fused_transfer(who, comm, plan, shards);
  transfer.start_gather(ctx, buffers.all);
  auto messages = transfer.finish_gather(ctx);
  messages.omit_own = true;
  unpack(who, ctx, detail::indexed(who, ctx, shards), messages,
         detail::apply_to<Weight*>{weights, plan.format == wire::float32});
}

}  // namespace scape
