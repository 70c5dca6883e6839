// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Sums the values under a common mask over the ranks; each rank receives those of its shard.
//!
//! What all sparse collectives have in common:
//! - `layout` has one shard per rank. `mask` is a global mask of layout.mask_words() words without
//!   frozen elements, and plan.counts[p] is its number of bits in shard p. These and the wire
//!   format are the same on all ranks.
//! - Dense vectors and gradients are any real_range.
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
#include <scape/concepts.hpp>
#include <scape/detail/primitives/sparse_reduce_scatter.hpp>
#include <scape/float16.hpp>
#include <scape/span.hpp>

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
template <communicator C, class Dense>
[[nodiscard]] reduce_scatter_handle<C> sparse_reduce_scatter_start(
    typename C::context_type const& ctx, C& comm, std::reference_wrapper<layout const> layout,
    std::reference_wrapper<send_plan const> plan, context_span<C, mask_word const> mask,
    Dense const& dense, context_span<C, float> sums, wire format) {
  detail::collective_call<C> const call("sparse_reduce_scatter", ctx, comm, layout, plan, mask);
  return detail::reduction<detail::collective::reduce_scatter>::start(
      call, detail::read_reals<C>(dense), sums, format);
}
template <communicator C, class Gradient>
[[nodiscard]] reduce_scatter_handle<C> sparse_reduce_scatter_start(
    typename C::context_type const& ctx, C& comm, std::reference_wrapper<layout const> layout,
    std::reference_wrapper<send_plan const> plan, context_span<C, mask_word const> mask,
    Gradient const& gradient, context_span<C, float> residual, float coefficient,
    context_span<C, float> sums, wire format) {
  detail::collective_call<C> const call("sparse_reduce_scatter", ctx, comm, layout, plan, mask);
  return detail::reduction<detail::collective::reduce_scatter>::start(
      call, detail::read_reals<C>(gradient), residual, coefficient, sums, format);
}

//! Quantizes the selected elements of `dense` to `format` and sums them with one all-to-all-v.
//!
//! @param dense  layout.size() elements
//! @param sums   plan.counts[comm.rank()] elements, packed
//! @param ctx    scratch: sparse_reduce_scatter_bytes<Context>(layout, plan, format)
template <communicator C, class Dense>
void sparse_reduce_scatter(typename C::context_type const& ctx, C& comm, layout const& layout,
                           send_plan const& plan, context_span<C, mask_word const> mask,
                           Dense const& dense, context_span<C, float> sums, wire format) {
  sparse_reduce_scatter_start(ctx, comm, layout, plan, mask, dense, sums, format).wait(ctx);
}

//! The same with error feedback, in one pass over gradient and residual:
//!
//!     u = coefficient * gradient + residual
//!     in the mask:      sent = quantize(u); residual = u - sent, exactly
//!     not in the mask:  residual = u
//!
//! @param gradient, residual  layout.size() elements; frozen ones are left alone
template <communicator C, class Gradient>
void sparse_reduce_scatter(typename C::context_type const& ctx, C& comm, layout const& layout,
                           send_plan const& plan, context_span<C, mask_word const> mask,
                           Gradient const& gradient, context_span<C, float> residual,
                           float coefficient, context_span<C, float> sums, wire format) {
  sparse_reduce_scatter_start(ctx, comm, layout, plan, mask, gradient, residual, coefficient, sums,
                              format)
      .wait(ctx);
}

}  // namespace scape
