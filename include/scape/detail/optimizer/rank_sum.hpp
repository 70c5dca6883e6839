// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Sums one number per rank: the count of non-finite gradients, and the squared norm.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

//! Where this rank writes its term, in the context's memory.
template <communicator C>
[[nodiscard]] double* own_term(optimizer_state<C> const& s) noexcept {
  return s.arrays.exchanged.data() + s.comm->rank();
}

//! All-gathers the terms. The result, once it is run, writes their total to `sum`; the step runs it
//! in the first kernel of its next part.
template <communicator C>
[[nodiscard]] add_values gather_terms(optimizer_state<C>& s, typename C::context_type const& ctx,
                                      double* sum) {
  auto const ranks = s.comm->size();
  auto const all = s.arrays.exchanged.first(static_cast<std::size_t>(ranks));
  if (ranks > 1) {
    auto& counts = byte_counts::zeroed(ranks).recv;
    std::ranges::fill(counts, sizeof(double));
    auto const own = std::as_bytes(std::span(own_term(s), 1));
    s.comm->all_gather(ctx, own, std::as_writable_bytes(all), counts).wait(ctx);
  }
  s.report.bytes.control += std::int64_t{sizeof(double)} * (ranks - 1);
  return {all.data(), ranks, sum};
}

//! Runs it at once, for a caller who looks at the total between the parts of a step.
template <communicator C>
void add_now(optimizer_state<C>& s, typename C::context_type const& ctx, add_values const& add) {
  if (add.sum == nullptr) return;
  s.order.guarded([&] { optimizer_state<C>::runtime::run(s.who(), ctx, add); });
}

}  // namespace scape::detail
