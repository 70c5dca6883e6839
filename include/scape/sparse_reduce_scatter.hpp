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
//! @param layout, plan, format  as for sparse_reduce_scatter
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

//! The asynchronous form of sparse_reduce_scatter: it packs and starts the all-to-all. `dense` may
//! then be overwritten (on CUDA, in stream order).
//! @param ctx, comm, layout, plan, mask, dense, sums, format  as for sparse_reduce_scatter
//! @return a collective_handle, whose wait() writes `sums`; see there for what must stay alive
template <communicator C, class Dense>
[[nodiscard]] reduce_scatter_handle<C> sparse_reduce_scatter_start(
    typename C::context_type const& ctx, C& comm, std::reference_wrapper<layout const> layout,
    std::reference_wrapper<send_plan const> plan, context_span<C, mask_word const> mask,
    Dense const& dense, context_span<C, float> sums, wire format) {
  detail::collective_call<C> const call("sparse_reduce_scatter", ctx, comm, layout, plan, mask);
  return detail::reduction<detail::collective::reduce_scatter>::start(
      call, detail::read_reals<C>(dense), sums, format);
}
//! The same with error feedback. `gradient` may be overwritten after the call, but not `residual`.
//! @param ctx, comm, layout, plan, mask, gradient, residual, coefficient, sums, format  as for
//!        sparse_reduce_scatter with error feedback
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
//! Collective. On the host it blocks, and on CUDA it enqueues on ctx.stream.
//!
//! @param ctx     scratch: sparse_reduce_scatter_bytes<Context>(layout, plan, format)
//! @param comm    the ranks to sum over; rank p owns shard p
//! @param layout  has comm.size() shards
//! @param plan    plan.counts[p] is the mask's number of set bits in shard p
//! @param mask    the global mask: layout.mask_words() words, without frozen elements
//! @param dense   this rank's values: a real_range of layout.size() elements
//! @param sums    output: plan.counts[comm.rank()] elements, packed
//! @param format  the wire format, to which the values are quantized
//! Throws argument_error before anything changes; for the mask's bits on CUDA, see synchronize().
//! Throws peer_error if a peer fails or passes another mask. `sums` is then not written.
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
//! @param ctx, comm, layout, plan, mask, sums, format  as without error feedback
//! @param gradient     this rank's: a real_range of layout.size() elements; frozen ones are ignored
//! @param residual     layout.size() elements, which start as zeros and are kept between steps;
//!                     frozen ones are left alone. After a peer_error it holds all of u.
//! @param coefficient  a finite factor, such as 1 / comm.size() for the mean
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
