// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Sends each owner's values under a common mask to every rank.
//! sparse_reduce_scatter.hpp has the preconditions, stream behaviour and exceptions.

#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>

#include <scape/detail/primitives/rebuilt_weights.hpp>
#include <scape/detail/primitives/sparse_all_gather.hpp>
#include <scape/sparse_reduce_scatter.hpp>

namespace scape {

//! How sparse_all_gather changes a selected element x, given its owner's value.
enum class gather_mode : std::uint8_t {
  assign,  //!< x = quantize(value)
  add,     //!< x += quantize(value + residual)
  //! x += quantize(value - x), or x = value in float32. An assignment that stays precise in few
  //! bits when x changes little, as weights do. All ranks must hold the same x.
  delta
};

//! Scratch bytes on every rank, for this plan and any with smaller counts: about the encoded
//! values.
template <execution_context Context = host_context>
[[nodiscard]] std::size_t sparse_all_gather_bytes(layout const& layout, send_plan const& plan,
                                                  wire format) {
  constexpr auto who = "sparse_all_gather_bytes";
  detail::expect_plan(who, layout, plan);
  return detail::transfer_bytes<Context>(who, detail::collective::all_gather, layout, plan.counts,
                                         format);
}

template <communicator C, class T = float>
using all_gather_handle = collective_handle<C, detail::gathering<T>>;

//! The asynchronous forms of the two functions below: they pack and start the all-gather. `vector`
//! changes in wait(), which reads `values` again if there is a residual. See collective_handle.
template <communicator C, class Vector>
[[nodiscard]] all_gather_handle<C, detail::real_of<Vector>> sparse_all_gather_start(
    typename C::context_type const& ctx, C& comm, std::reference_wrapper<layout const> layout,
    std::reference_wrapper<send_plan const> plan, context_span<C, mask_word const> mask,
    context_span<C, float const> values, Vector&& vector, wire format,
    gather_mode mode = gather_mode::assign, context_span<C, float> residual = {}) {
  detail::collective_call<C> const call("sparse_all_gather", ctx, comm, layout, plan, mask);
  detail::expect(mode <= gather_mode::delta, call.who, "the mode is not assign, add or delta");
  detail::expect_equal(call.who, "the number of values", std::ssize(values), call.own_count(),
                       "as the plan says");
  if (!residual.empty()) {
    detail::expect_equal(call.who, "the length of residual", std::ssize(residual),
                         call.shards.length(comm.rank()), "it covers this rank's shard");
  }
  auto const dense = detail::written_reals<C>(vector);
  call.expect_gather(dense, values, residual);
  bool const is_exact = mode == gather_mode::assign && detail::is_exact<Vector>(format);
  detail::expect_gather_fits_rebuild(call.who, values.data(),
                                     mode == gather_mode::delta || is_exact);
  detail::gathering<detail::real_of<Vector>> job{dense.data(), values.data()};
  job.residual = residual.empty() ? nullptr : residual.data();
  job.adds = mode == gather_mode::add;
  job.whole = mode == gather_mode::assign || (!job.adds && format == wire::float32);
  return job.start(call, format);
}
template <communicator C, class Vector>
[[nodiscard]] all_gather_handle<C, detail::real_of<Vector>> sparse_all_gather_start(
    typename C::context_type const& ctx, C& comm, std::reference_wrapper<layout const> layout,
    std::reference_wrapper<send_plan const> plan, context_span<C, mask_word const> mask,
    Vector&& vector, wire format) {
  detail::collective_call<C> const call("sparse_all_gather", ctx, comm, layout, plan, mask);
  auto const dense = detail::written_reals<C>(vector);
  call.expect_gather(dense);
  detail::expect_gather_fits_rebuild(call.who, dense.data() + call.shards.begin(comm.rank()),
                                     detail::is_exact<Vector>(format));
  detail::gathering<detail::real_of<Vector>> job{dense.data()};
  return job.start(call, format);
}

//! Changes the selected elements of `vector` on every rank, their owner included, as `mode` says,
//! with one all-gather. Other elements are not touched. Equal vectors stay bitwise identical.
//! Throws argument_error if `values` is the buffer that this thread's last rebuild has filled with
//! new weights, and the mode would add them, or quantize them whole.
//!
//! @param values    plan.counts[comm.rank()] elements, packed
//! @param vector    layout.size() elements
//! @param residual  empty, or layout.shard_size(comm.rank()) elements. Under the mask it receives
//!                  what x lacks of the unquantized result. `add` sends that with the next call.
//! @param ctx       scratch: sparse_all_gather_bytes<Context>(layout, plan, format)
template <communicator C, class Vector>
void sparse_all_gather(typename C::context_type const& ctx, C& comm, layout const& layout,
                       send_plan const& plan, context_span<C, mask_word const> mask,
                       context_span<C, float const> values, Vector&& vector, wire format,
                       gather_mode mode = gather_mode::assign,
                       context_span<C, float> residual = {}) {
  sparse_all_gather_start(ctx, comm, layout, plan, mask, values, vector, format, mode, residual)
      .wait(ctx);
}

//! In place: assigns the values that each owner has in its shard of `vector`, quantized. After a
//! rebuild in place, it throws argument_error unless the wire format keeps the weights exactly.
template <communicator C, class Vector>
void sparse_all_gather(typename C::context_type const& ctx, C& comm, layout const& layout,
                       send_plan const& plan, context_span<C, mask_word const> mask,
                       Vector&& vector, wire format) {
  sparse_all_gather_start(ctx, comm, layout, plan, mask, vector, format).wait(ctx);
}

}  // namespace scape
