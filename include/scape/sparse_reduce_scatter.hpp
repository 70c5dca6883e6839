// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Sums the values under a common mask over the ranks; each rank receives those of its shard.
//!
//! What all sparse collectives have in common:
//! - `layout` has one shard per rank. `mask` is a global mask of layout.mask_words() words without
//!   frozen elements, and plan.counts[p] is its number of bits in shard p. These and the wire
//!   format are the same on all ranks.
//! - Packed buffers have one value per set bit, in index order. Outputs overlap no other buffer.
//! - Sums are taken in float and in rank order, so they are bitwise identical on every backend.
//! - On the host a call blocks. On CUDA (include the .cuh) it enqueues on ctx.stream.
//! - A wrong argument throws argument_error before anything changes. A peer that fails or passes
//!   another mask gives peer_error: no output is written, and a residual gets back what was sent.

#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>

#include <scape/collective_handle.hpp>
#include <scape/compat/detail/typed_transfer.hpp>
#include <scape/concepts.hpp>
#include <scape/detail/fused_step.hpp>
#include <scape/detail/primitives/reduction.hpp>
#include <scape/float16.hpp>
#include <scape/step_plan.hpp>

namespace scape {

//! Scratch bytes on every rank, for this plan and any with smaller counts: about twice the encoded
//! values.
template <execution_context Context = host_context>
[[nodiscard]] std::size_t sparse_reduce_scatter_bytes(layout const& layout, send_plan const& plan,
                                                      wire format) {
  constexpr auto who = "sparse_reduce_scatter_bytes";
  detail::expect_plan(who, layout, plan);
  return detail::transfer_bytes<Context>(who, detail::collective::reduce_scatter, layout,
                                         plan.counts, format);
}

template <communicator C>
using reduce_scatter_handle =
    collective_handle<C, detail::reduction<detail::collective::reduce_scatter>>;

//! The asynchronous forms of the two functions below: they pack and start the all-to-all. `dense`
//! or `gradient` may then be overwritten (on CUDA, in stream order). See collective_handle.
template <communicator C, real_range Dense>
[[nodiscard]] reduce_scatter_handle<C> sparse_reduce_scatter_start(
    typename C::context_type const& ctx, C& comm, std::reference_wrapper<layout const> layout,
    std::reference_wrapper<send_plan const> plan, std::span<mask_word const> mask,
    Dense const& dense, std::span<float> sums, wire format) {
  detail::collective_call<C> const call("sparse_reduce_scatter", ctx, comm, layout, plan, mask);
  return detail::reduction<detail::collective::reduce_scatter>::start(
      call, detail::const_span(dense), sums, format);
}
template <communicator C, real_range Gradient>
[[nodiscard]] reduce_scatter_handle<C> sparse_reduce_scatter_start(
    typename C::context_type const& ctx, C& comm, std::reference_wrapper<layout const> layout,
    std::reference_wrapper<send_plan const> plan, std::span<mask_word const> mask,
    Gradient const& gradient, std::span<float> residual, float coefficient, std::span<float> sums,
    wire format) {
  detail::collective_call<C> const call("sparse_reduce_scatter", ctx, comm, layout, plan, mask);
  return detail::reduction<detail::collective::reduce_scatter>::start(
      call, detail::const_span(gradient), residual, coefficient, sums, format);
}

//! Quantizes the selected elements of `dense` to `format` and sums them with one all-to-all-v.
//!
//! @param dense  layout.size() elements
//! @param sums   plan.counts[comm.rank()] elements, packed
//! @param ctx    scratch: sparse_reduce_scatter_bytes<Context>(layout, plan, format)
template <communicator C, real_range Dense>
void sparse_reduce_scatter(typename C::context_type const& ctx, C& comm, layout const& layout,
                           send_plan const& plan, std::span<mask_word const> mask,
                           Dense const& dense, std::span<float> sums, wire format) {
  sparse_reduce_scatter_start(ctx, comm, layout, plan, mask, dense, sums, format).wait(ctx);
}

//! The same with error feedback, in one pass over gradient and residual:
//!
//!     u = coefficient * gradient + residual
//!     in the mask:      sent = quantize(u); residual = u - sent, exactly
//!     not in the mask:  residual = u
//!
//! @param gradient, residual  layout.size() elements; frozen ones are left alone
template <communicator C, real_range Gradient>
void sparse_reduce_scatter(typename C::context_type const& ctx, C& comm, layout const& layout,
                           send_plan const& plan, std::span<mask_word const> mask,
                           Gradient const& gradient, std::span<float> residual, float coefficient,
                           std::span<float> sums, wire format) {
  sparse_reduce_scatter_start(ctx, comm, layout, plan, mask, gradient, residual, coefficient, sums,
                              format)
      .wait(ctx);
}

// The typed forms take no wire format: the element type of `values` is what travels. They treat
// frozen elements like others, and do not compare the masks of the ranks.

//! Host scratch bytes of any typed collective with up to `values` = plan.total() values. The .cuh
//! has the overload for CUDA.
template <class T>
[[nodiscard]] std::size_t sparse_collective_bytes(std::int64_t values) noexcept {
  return detail::typed_transfer_size<T>(values).bytes();
}

//! Sums any arithmetic type in that type, and 16-bit floats in float with one rounding.
template <communicator C, class T>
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
  return detail::fused_reduce_scatter(ctx, comm, plan, gradient, residual, detail::grow_older{age},
                                      buffers, detail::mask_origin::user);
}

}  // namespace scape
