// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Sums the values under a common mask over the ranks; every rank receives all sums.
//! sparse_reduce_scatter.hpp has the preconditions, stream behaviour and exceptions.

#include <cstddef>
#include <functional>
#include <span>

#include <scape/sparse_reduce_scatter.hpp>

namespace scape {

//! Returns the scratch bytes that each rank needs for this plan, or for any plan with smaller
//! counts. That is about three times the size of the encoded values, plus one shard's sums.
template <execution_context Context = host_context>
[[nodiscard]] std::size_t sparse_all_reduce_bytes(layout const& layout, send_plan const& plan,
                                                  wire format) {
  constexpr auto who = "sparse_all_reduce_bytes";
  detail::expect_plan(who, layout, plan);
  return detail::transfer_bytes<Context>(who, detail::collective::all_reduce, layout, plan.counts,
                                         format);
}

template <communicator C>
using all_reduce_handle = collective_handle<C, detail::reduction<detail::collective::all_reduce>>;

//! The asynchronous forms of the two functions below: they pack and start the all-to-all. wait()
//! runs the all-gather, so all ranks must wait in the same order. See collective_handle.
template <communicator C, class Dense>
[[nodiscard]] all_reduce_handle<C> sparse_all_reduce_start(
    typename C::context_type const& ctx, C& comm, std::reference_wrapper<layout const> layout,
    std::reference_wrapper<send_plan const> plan, context_span<C, mask_word const> mask,
    Dense const& dense, context_span<C, float> sums, wire format) {
  detail::collective_call<C> const call("sparse_all_reduce", ctx, comm, layout, plan, mask);
  return detail::reduction<detail::collective::all_reduce>::start(
      call, detail::read_reals<C>(dense), sums, format);
}
template <communicator C, class Gradient>
[[nodiscard]] all_reduce_handle<C> sparse_all_reduce_start(
    typename C::context_type const& ctx, C& comm, std::reference_wrapper<layout const> layout,
    std::reference_wrapper<send_plan const> plan, context_span<C, mask_word const> mask,
    Gradient const& gradient, context_span<C, float> residual, float coefficient,
    context_span<C, float> sums, wire format) {
  detail::collective_call<C> const call("sparse_all_reduce", ctx, comm, layout, plan, mask);
  return detail::reduction<detail::collective::all_reduce>::start(
      call, detail::read_reals<C>(gradient), residual, coefficient, sums, format);
}

//! Sums the selected elements of `dense` over all ranks. It runs a sparse reduce-scatter and then
//! all-gathers the sums, which are quantized to `format` again. All ranks get bitwise identical
//! sums, which scatter_selected() can write into a dense vector.
//!
//! @param dense  layout.size() elements
//! @param sums   plan.total() elements, packed
//! @param ctx    scratch: sparse_all_reduce_bytes<Context>(layout, plan, format)
template <communicator C, class Dense>
void sparse_all_reduce(typename C::context_type const& ctx, C& comm, layout const& layout,
                       send_plan const& plan, context_span<C, mask_word const> mask,
                       Dense const& dense, context_span<C, float> sums, wire format) {
  sparse_all_reduce_start(ctx, comm, layout, plan, mask, dense, sums, format).wait(ctx);
}

//! A sparse all-reduce with error feedback, which works as in sparse_reduce_scatter. The sums are
//! quantized again for the all-gather, and each shard's owner adds that error to its residual too.
template <communicator C, class Gradient>
void sparse_all_reduce(typename C::context_type const& ctx, C& comm, layout const& layout,
                       send_plan const& plan, context_span<C, mask_word const> mask,
                       Gradient const& gradient, context_span<C, float> residual, float coefficient,
                       context_span<C, float> sums, wire format) {
  sparse_all_reduce_start(ctx, comm, layout, plan, mask, gradient, residual, coefficient, sums,
                          format)
      .wait(ctx);
}

}  // namespace scape
