// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Scales the weights' quantization error after a sharp fall of a rate: see last_rates.hpp.

#include <cstddef>
#include <cstdint>

#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

struct scale_values {
  float* values;
  float factor;
  SCAPE_HOST_DEVICE void operator()(std::int64_t i) const noexcept { values[i] *= factor; }
};

template <communicator C>
SCAPE_COLD void scale_weight_residual(caller op, typename C::context_type const& ctx,
                                      optimizer_state<C>& s, int group, float factor) {
  s.join(ctx);
  for (auto const& b : s.buckets) {
    auto* const rest = s.arrays.owned(b.owned_begin).rest;
    for (auto const& own : b.layout->group_ranges(s.rank())) {
      if (own.group != group || own.frozen) continue;
      optimizer_state<C>::runtime::for_each_index(op, ctx, own.range.size(),
                                                  scale_values{rest + own.range.begin, factor});
    }
  }
}

//! Call it with the next step's arguments, which must be valid. A flush is meant to deliver the
//! quantization error, whatever its rate.
template <communicator C>
void follow_rates(caller op, typename C::context_type const& ctx, optimizer_state<C>& s,
                  step_arguments const& given) {
  if (given.flush || s.loaded.whole_master_weights || s.has_failed()) return;
  for (std::size_t g = 0; g < s.rates.values().size(); ++g) {
    auto const factor = s.rates.follow(g, given.groups.empty() ? given.lr : given.groups[g].lr);
    if (factor != 1) scale_weight_residual(op, ctx, s, static_cast<int>(g), factor);
  }
}

}  // namespace scape::detail
