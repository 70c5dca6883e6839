// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The typed and the fused overloads of sparse_reduce_scatter.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/compat/detail/fused_step.hpp>
#include <scape/compat/detail/typed_transfer.hpp>
#include <scape/sparse_reduce_scatter.hpp>

namespace scape {

// The typed forms take no wire format: the element type of `values` is what travels. They treat
// frozen elements like others, and do not compare the masks of the ranks.

//! Host scratch bytes of any typed collective with up to `values` = plan.total() values. The .cuh
//! has the overload for CUDA.
template <class T>
SCAPE_DEPRECATED("use sparse_reduce_scatter_bytes and its kin")
[[nodiscard]] std::size_t sparse_collective_bytes(std::int64_t values) noexcept {
  return detail::typed_transfer_size<T>(values).bytes();
}

//! Sums any arithmetic type in that type, and 16-bit floats in float with one rounding.
template <communicator C, class T>
SCAPE_DEPRECATED("use the form with a wire format")
void sparse_reduce_scatter(typename C::context_type const& ctx, C& comm, layout const& layout,
                           send_plan const& plan, std::span<mask_word const> mask,
                           std::span<T const> dense, std::span<T> values) {
  detail::collective_call<C> const call("sparse_reduce_scatter", ctx, comm, layout, plan, mask);
  call.expect_reduction(dense, values, call.own_count());
  detail::typed_transfer<C, T>(call).reduce_scatter(dense.data(), values.data());
}

//! With error feedback; Wire is float or a 16-bit float. So that 16-bit sums stay finite, a rank
//! sends at most the largest power of two up to Wire's largest value / ranks per call.
template <communicator C, class Wire, class Gradient>
SCAPE_DEPRECATED("use the form with a wire format")
void sparse_reduce_scatter(typename C::context_type const& ctx, C& comm, layout const& layout,
                           send_plan const& plan, std::span<mask_word const> mask,
                           std::span<Gradient const> gradient, std::span<float> residual,
                           float coefficient, std::span<Wire> values) {
  detail::collective_call<C> const call("sparse_reduce_scatter", ctx, comm, layout, plan, mask);
  call.expect_reduction(gradient, residual, coefficient, values, call.own_count());
  detail::typed_transfer<C, Wire>(call).reduce_scatter(
      detail::accumulate_element<Gradient>{gradient.data(), residual.data(), coefficient},
      values.data());
}

// The fused form, with a step_plan from step_memory. Pointers carry no lengths, so it checks only
// the mask, null pointers and overlaps.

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
SCAPE_DEPRECATED("use the form with a wire format")
received_messages
    sparse_reduce_scatter(typename C::context_type const& ctx, C& comm, step_plan const& plan,
                          Gradient const* gradient, float* residual, std::uint16_t* age,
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
  auto transfer =
      detail::fused_transfer(who, comm, plan, detail::indexed(who, ctx, detail::shards_of(plan)));
  transfer.start_exchange(ctx, {buffers.own, buffers.others, buffers.received, buffers.all},
                          detail::error_feedback<Gradient const*, detail::grow_older>{
                              gradient, residual, 0, plan.coefficient, {age}});
  return transfer.finish_exchange(ctx);
}

}  // namespace scape
