// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Refuses weights that no training could resume from, so that they never replace a checkpoint.

#include <algorithm>
#include <cstdint>
#include <span>
#include <string>

#include <scape/detail/base/tensor_view.hpp>
#include <scape/detail/checkpoint/format.hpp>
#include <scape/detail/checkpoint/hashing_stream.hpp>
#include <scape/detail/checkpoint/report.hpp>
#include <scape/detail/geometry/buckets.hpp>
#include <scape/layout.hpp>
#include <scape/wire.hpp>

namespace scape::detail {

inline constexpr char const* unsound_advice =
    ". Nothing was saved or deleted; load the last checkpoint";

//! Throws checkpoint_error if a trained weight within the model's ranges `runs` is NaN or infinite.
//! Frozen tensors may be, as attention masks are. `weights` is a pointer or a tensor table.
template <class Weights>
void expect_finite_weights(caller who, layout const& model, run_list const& runs,
                           Weights const& weights, copy_function copy) {
  auto const is_sound = [](auto weight) { return is_finite(static_cast<float>(weight)); };
  auto const spans = model.spans();
  for (auto const& run : runs) {
    auto span = std::ranges::partition_point(
        spans, [&](auto const& s) { return s.offset + s.length <= run.begin; });
    for (; span != spans.end() && span->offset < run.end; ++span) {
      if (span->policy == span_policy::frozen) continue;
      auto const check = [&](auto const& piece) {
        if (std::ranges::all_of(piece, is_sound)) return;
        fail_checkpoint(who,
                        concat({span->name.empty() ? concat({"the tensor at offset ", span->offset})
                                                   : concat({"tensor '", span->name, "'"}),
                                " has a weight that is NaN or infinite", unsound_advice}));
      };
      auto const begin = std::max(run.begin, span->offset);
      for_each_run(weights + begin, std::min(run.end, span->offset + span->length) - begin,
                   [&](std::int64_t, auto const* values, std::int64_t n) {
                     if (values != nullptr)
                       for_each_piece(who, copy, std::span(values, at(n)), check);
                   });
    }
  }
}

//! Throws checkpoint_error unless all ranks have reported the same hash of their weights.
inline void expect_equal_weights(caller who, std::span<checkpoint_report const> ranks) {
  auto const other = std::ranges::find_if(
      ranks, [&](checkpoint_report const& rank) { return rank.weights != ranks[0].weights; });
  if (other == ranks.end()) return;
  fail_checkpoint(who, concat({"the weights of rank 0 and of rank ", other - ranks.begin(),
                               " differ, and a checkpoint would mix their shards", unsound_advice,
                               ", and change weights and learning rates alike on all ranks"}));
}

}  // namespace scape::detail
