// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The typed overload of sparse_all_reduce.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <span>

#include <scape/compat/sparse_reduce_scatter.hpp>
#include <scape/sparse_all_reduce.hpp>

namespace scape {

//! The typed form (see sparse_reduce_scatter.hpp), for a layout with any number of shards.
//!
//! @param values  plan.total() sums, rounded once to Wire
//! @param ctx     scratch: sparse_collective_bytes<Wire>
template <communicator C, class Wire, class Gradient>
SCAPE_DEPRECATED("use the form with a wire format")
void sparse_all_reduce(typename C::context_type const& ctx, C& comm, layout const& layout,
                       send_plan const& plan, std::span<mask_word const> mask,
                       std::span<Gradient const> gradient, std::span<float> residual,
                       float coefficient, std::span<Wire> values) {
  detail::collective_call<C> const call("sparse_all_reduce", ctx, comm, layout, plan, mask,
                                        /*one_shard_per_rank=*/false);
  call.expect_reduction(gradient, residual, coefficient, values, call.total());
  detail::typed_transfer<C, Wire>(call).all_reduce(
      detail::accumulate_element<Gradient>{gradient.data(), residual.data(), coefficient},
      values.data());
}

}  // namespace scape
