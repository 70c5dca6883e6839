// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Format 2 holds whole master weights, but the optimizer keeps only their difference from the
//! model's weights. load() has no access to those, so the next step converts them.

#include <span>
#include <utility>

#include <scape/detail/checkpoint/master_weights.hpp>

namespace scape::detail::migrations {

//! Subtracts the model's weights once after such a load. `s` is an optimizer_state.
template <class State, class Weights>
void subtract_loaded_weights(caller op, State& s, Weights const& weights) {
  if (!std::exchange(s.loaded.whole_master_weights, false)) return;
  for (auto const& b : s.buckets) {
    std::span const rest(s.arrays.rest.data() + b.owned_begin, at(b.layout->shard_size(s.rank())));
    subtract_model_weights<typename State::context_type>(op, rest,
                                                         runs_of(weights) + b.own_weights);
  }
}

}  // namespace scape::detail::migrations
