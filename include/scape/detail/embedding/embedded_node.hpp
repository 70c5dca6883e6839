// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Hierarchical sync for a framework that supplies its own collectives. The framework's optimizer
//! covers only this rank's part of the model. The framework starts the node's all-gather itself, so
//! that it can first modify the new weights.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include <scape/detail/embedding/framework_node.hpp>
#include <scape/detail/optimizer/tensor_tables.hpp>
#include <scape/detail/step/node_topology.hpp>

namespace scape::detail {

//! Describes how a model's tensors are split among the ranks of a node, as seen by one rank.
class node_plan {
 public:
  //! `batches` is 0 for an optimizer without buckets.
  node_plan(std::span<std::int64_t const> lengths, model_part part, int batches)
      : model(layout_of(whole(lengths))),
        cut(batches == 0 ? cut_evenly(model, part) : cut_by_tensor(model, part, batches)),
        pieces(pieces_of(cut)),
        in_cut_order(layout_of(pieces)) {}

  //! A range that is contiguous both in one tensor and in the node_cut's element order, or padding.
  struct piece {
    std::int64_t length;
    bool is_padding = false;
    std::size_t tensor = 0;
    std::int64_t offset = 0;
  };

  layout model;
  node_cut cut;
  std::vector<piece> pieces;
  layout in_cut_order;  //!< A layout with one span for each entry of `pieces`.

 private:
  static std::vector<piece> whole(std::span<std::int64_t const> lengths) {
    std::vector<piece> all;
    for (auto const length : lengths) all.push_back({length});
    return all;
  }
  static layout layout_of(std::vector<piece> const& all) {
    std::vector<parameter_span> spans;
    spans.reserve(all.size());
    std::int64_t n = 0;
    for (auto const& p : all) {
      spans.push_back({.name = std::to_string(spans.size()),
                       .offset = std::exchange(n, n + p.length),
                       .length = p.length,
                       .policy = p.is_padding ? span_policy::frozen : span_policy::always});
    }
    // The shards are unused, but there must be enough of them, since a layout limits their length.
    return {n, static_cast<int>(n >> 32) + 1, std::move(spans)};
  }
  static std::vector<piece> pieces_of(node_cut const& cut) {
    std::vector<std::pair<std::int64_t, piece>> placed;
    for (std::size_t t = 0; t < cut.runs.size(); ++t) {
      for (auto const& run : cut.runs[t])
        placed.push_back({run.position, {run.length, false, t, run.offset}});
    }
    std::ranges::sort(placed, {}, &std::pair<std::int64_t, piece>::first);
    std::vector<piece> all;
    std::int64_t end = 0;
    for (auto const& [position, next] : placed) {
      if (position > end) all.push_back({position - end, true});
      all.push_back(next);
      end = position + next.length;
    }
    all.push_back({cut.batches.back().begin + cut.batches.back().parts.size - end, true});
    return all;
  }
};

//! Runs the dense collectives within a node for a framework. Its functions take whole tensors in
//! the order given to the node_plan. An empty gradient stands for zeros.
template <class Context>
class embedded_node {
 public:
  using topology_type = node_topology<framework_node<Context>>;

  static void add_storage(workspace_size& size, node_plan const& plan) {
    tensor_tables<Context>::add_storage(size, plan.in_cut_order);
  }
  //! `plan` must outlive this object. `sums` is the type in which add_gradient() accumulates
  //! gradients, either float32 or bfloat16.
  embedded_node(node_plan const& plan, node_calls calls, wire sums, arena& storage)
      : plan_(&plan),
        topology_({std::move(calls), plan.cut, sums}, plan.model, plan.cut),
        tables_(plan.in_cut_order, storage) {}

  //! Returns the topology through which embedded_optimizer::with_tensors() adds gradients.
  [[nodiscard]] topology_type& topology() noexcept { return topology_; }

  //! Averages the gradients within the node, and returns this rank's part of the mean, which is
  //! valid until all_gather(). Collective, and only for an optimizer without buckets.
  template <class T>
  [[nodiscard]] T const* reduce_scatter(caller op, Context ctx,
                                        std::vector<std::span<T const>> const& gradients) {
    auto const all = tables_.gradient(op, ctx, pieces_of(gradients));
    auto& node = topology_.node();
    ctx.scratch =
        node.staging(ctx, workspace_size().add<T>(topology_.batch(0).parts.row()).bytes());
    auto const mean = topology_.mean_of(op, ctx, all);
    node.release_rows();
    return mean.data();
  }
  //! All-gathers the weights within the node, in place. Collective.
  template <class T>
  void all_gather(caller op, Context const& ctx, std::vector<std::span<T>> const& weights) {
    topology_.node().release_staging();
    auto const pieces = pieces_of(weights);
    auto const all = tables_.weights(op, ctx, pieces);
    topology_.all_gather(op, ctx, all.data());
    topology_.node().release_rows();
  }

 private:
  template <class T>
  [[nodiscard]] std::vector<std::span<T>> pieces_of(
      std::vector<std::span<T>> const& tensors) const {
    std::vector<std::span<T>> all;
    all.reserve(plan_->pieces.size());
    for (auto const& p : plan_->pieces) {
      if (p.is_padding || tensors[p.tensor].empty()) {
        all.emplace_back();
      } else {
        all.emplace_back(tensors[p.tensor].data() + p.offset, at(p.length));
      }
    }
    return all;
  }

  node_plan const* plan_;
  topology_type topology_;
  tensor_tables<Context> tables_;
};

}  // namespace scape::detail
