// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Which elements of the model each rank of a node syncs. Stored states depend on these rules.
//!
//! The node reduce-scatters and all-gathers the model in batches. The cut's order has them end to
//! end, and within a batch the ranks' parts end to end.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <utility>
#include <vector>

#include <scape/detail/geometry/buckets.hpp>
#include <scape/detail/geometry/node_parts.hpp>
#include <scape/layout.hpp>

namespace scape::detail {

struct node_batch {
  std::int64_t begin;  //!< in the cut's order
  node_parts parts;
  std::int64_t model_begin;  //!< of the first element that it has
  std::int64_t part_begin;   //!< of this rank's pieces, end to end, in its optimizer's vector
  run_list pieces;           //!< within this rank's part; each is clipped on its own
};

//! Elements of a tensor that are adjacent in the cut's order.
struct node_run {
  std::size_t batch;
  std::int64_t offset;    //!< in the tensor
  std::int64_t position;  //!< in the cut's order
  std::int64_t length;
};

struct node_cut {
  model_part part;
  int draw = -1;  //!< of rounding_noise, where the node's mean is added to a bfloat16 residual
  std::vector<node_batch> batches = {};
  std::vector<std::vector<node_run>> runs = {};  //!< by tensor

  //! This rank's elements of a tensor, where they are adjacent.
  [[nodiscard]] index_range slice_of(std::size_t tensor) const {
    std::int64_t before = 0, through = 0;
    for (auto const& run : runs[tensor]) {
      auto const own = batches[run.batch].parts[part.index];
      auto const first = run.position - batches[run.batch].begin;
      before += std::clamp<std::int64_t>(own.begin - first, 0, run.length);
      through += std::clamp<std::int64_t>(own.end - first, 0, run.length);
    }
    return {before, through};
  }
};

//! Cuts in the model's order, with a batch for each of `parts`, and one piece in each.
[[nodiscard]] inline node_cut cut_in_order(layout const& model, model_part part,
                                           std::vector<node_parts> const& parts) {
  node_cut cut{part};
  std::int64_t begin = 0, part_begin = 0;
  for (auto const& batch : parts) {
    auto const length = batch[part.index].size();
    cut.batches.push_back({begin, batch, begin, part_begin, {{0, length}}});
    begin += batch.size;
    part_begin += length;
  }
  std::size_t b = 0;
  for (auto const& span : model.spans()) {
    auto& runs = cut.runs.emplace_back();
    for (auto first = span.offset, end = first + span.length; first < end;) {
      auto const last = std::min(end, cut.batches[b].begin + parts[b].size);
      if (first < last) runs.push_back({b, first - span.offset, first, last - first});
      first = std::max(first, last);
      if (first < end) ++b;
    }
  }
  return cut;
}

//! hierarchical_optimizer's cut: each bucket is a batch.
[[nodiscard]] inline node_cut cut_by_bucket(layout const& model, model_part part, int buckets) {
  std::vector<node_parts> parts;
  for (auto const& bucket : cut_buckets(model.size(), part.count, buckets))
    parts.push_back({bucket.size(), part.count});
  return cut_in_order(model, part, parts);
}

//! The PyTorch package's cut without buckets: equal parts of the model, but for the last ones.
[[nodiscard]] inline node_cut cut_evenly(layout const& model, model_part part) {
  return cut_in_order(model, part, {node_parts::covering(model.size(), part.count, 128)});
}

//! The PyTorch package's cut with buckets: each rank takes a slice of every tensor as a piece.
//! Consecutive tensors form about so many `batches`, and slices are padded to equal lengths.
[[nodiscard]] inline node_cut cut_by_tensor(layout const& model, model_part part, int batches) {
  auto const spans = model.spans();
  auto const slices = [&](std::size_t t) {
    return node_parts::covering(spans[t].length, part.count, node_parts::alignment);
  };
  std::int64_t total = 0, begin = 0, part_begin = 0;
  for (std::size_t t = 0; t < spans.size(); ++t) total += slices(t).block;
  node_cut cut{part, 0};
  for (std::size_t t = 0; t < spans.size();) {
    auto end = t;
    std::int64_t row = 0;
    do row += slices(end++).block;
    while (end < spans.size() && row * batches < total);
    node_batch batch{begin, {row * part.count, part.count}, spans[t].offset, part_begin, {}};
    for (std::int64_t column = 0; t < end; column += slices(t++).block) {
      auto& runs = cut.runs.emplace_back();
      for (int p = 0; p < part.count; ++p) {
        auto const slice = slices(t)[p];
        if (slice.size() == 0) continue;
        runs.push_back({cut.batches.size(), slice.begin, begin + p * row + column, slice.size()});
      }
      batch.pieces.push_back({column, column + slices(t)[part.index].size()});
      part_begin += batch.pieces.back().size();
    }
    begin += batch.parts.size;
    cut.batches.push_back(std::move(batch));
  }
  return cut;
}

}  // namespace scape::detail
