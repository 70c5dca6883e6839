// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The hierarchy: what a step does within a node. Its ranks average their gradients densely, each
//! syncs one node part sparsely with the other nodes, and they all-gather the new weights.
//!
//! A node_cut assigns the elements to the node's ranks. The template parameter `Node` supplies the
//! collectives: node_collectives uses a communicator, and framework_node a framework's callbacks.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <type_traits>
#include <utility>
#include <vector>

#include <scape/detail/arithmetic/norm.hpp>
#include <scape/detail/geometry/node_cut.hpp>
#include <scape/detail/optimizer/same_start.hpp>
#include <scape/detail/optimizer/tensor_tables.hpp>
#include <scape/detail/step/node_mean.hpp>

namespace scape::detail {

template <class Node>
class node_topology {
  using context_type = typename Node::context_type;
  using runtime = detail::runtime<context_type>;
  template <class T>
  using mean_type = typename Node::template mean_type<T>;

 public:
  static constexpr bool is_flat = false;
  //! Whether collectives within the node and collectives between nodes must never run at the same
  //! time, reduce_ahead() aside. If so, those within the node run on a separate stream while
  //! gradients are being added.
  static constexpr bool takes_turns = Node::takes_turns;

  //! Returns the most bytes that this class requests from Node::staging() or Node::rows().
  //! Node::rows() may return fewer bytes than requested.
  [[nodiscard]] static std::size_t staging_bytes(node_cut const& cut) {
    std::size_t most = 0;
    for (auto const& batch : cut.batches)
      most = std::max({most, mean_bytes<float>(batch.parts), rows_bytes<float>(batch.parts)});
    return most;
  }

  //! Returns the number of floats in which reduce_ahead() keeps the means of all batches.
  [[nodiscard]] static std::int64_t kept_length(node_cut const& cut) {
    std::int64_t longest = 0;
    for (auto const& batch : cut.batches) longest = std::max(longest, batch.parts.row());
    return longest * std::ssize(cut.batches);
  }

  //! `model` is the layout of the whole, unsplit tensors, and must outlive this object. `kept` has
  //! kept_length() elements, or none.
  node_topology(Node node, layout const& model, node_cut cut, std::span<float> kept = {})
      : node_(std::move(node)), model_(&model), cut_(std::move(cut)), kept_(kept) {}

  [[nodiscard]] Node& node() noexcept { return node_; }
  [[nodiscard]] node_cut const& cut() const noexcept { return cut_; }
  [[nodiscard]] layout const& model(auto const&) const noexcept { return *model_; }
  [[nodiscard]] std::size_t batches() const noexcept { return cut_.batches.size(); }
  [[nodiscard]] node_batch const& batch(std::size_t b) const noexcept { return cut_.batches[b]; }
  [[nodiscard]] int draw() const noexcept { return cut_.draw; }
  //! Returns the index of the bucket that contains an element of the model. This assumes that the
  //! buckets coincide with the batches in which the node averages its gradients.
  [[nodiscard]] std::size_t bucket_of(auto const&, std::int64_t element) const noexcept {
    auto const after = std::ranges::upper_bound(cut_.batches, element, {}, &node_batch::begin);
    return at(after - cut_.batches.begin() - 1);
  }

  //! Returns the lock of the communicator that add_up() uses. A delayed step's background thread
  //! holds it.
  [[nodiscard]] comm_lock* node_lock(caller op) { return node_.lock(op); }

  //! Call it between a wait for other nodes and a dense collective: see meet_in_node().
  void meet() {
    if constexpr (takes_turns) node_.meet();
  }

  // The following functions run before the update.

  //! Reduce-scatters a whole gradient within the node, and returns this rank's part of the mean.
  //! The result is allocated from `ctx.scratch`, which shrinks accordingly. The cut must have one
  //! batch.
  template <class Gradient>
  [[nodiscard]] auto mean_of(caller op, context_type& ctx, Gradient const& gradient) {
    using T = typename Gradient::value_type;
    auto const parts = batch(0).parts;
    arena scratch(ctx.scratch, op);
    auto* const mean = scratch.take<mean_type<T>>(parts.row()).data();
    ctx.scratch = scratch.rest();
    if constexpr (std::is_pointer_v<decltype(gradient.data())>) {
      node_.reduce_scatter(op, ctx, gradient.data(), parts, mean, /*at_once=*/false);
    } else {
      auto const copies = Node::inbox_bytes(parts, /*at_once=*/true) == 0 ? 1 : 2;
      in_rows<T>(op, ctx, parts, copies, [&](auto const& rest, T* rows, auto chunk, auto first) {
        for (int p = 0; p < parts.count; ++p)
          copy(op, ctx, gradient.data(), columns(parts[p], first, chunk), rows + chunk[p].begin);
        node_.reduce_scatter(op, rest, static_cast<T const*>(rows), chunk, mean + first,
                             /*at_once=*/true);
      });
    }
    return std::span<mean_type<T> const>(mean, at(parts[node_.rank()].size()));
  }

  //! Adds a tensor's gradient to the buffer that the node later averages, unless the trainer wrote
  //! it directly into that buffer. `draw` counts the tensor's earlier gradients in this step.
  template <class Adder, class T>
  void add(Adder& adder, std::size_t tensor, std::span<T const> gradient, int draw) {
    for (auto const& run : cut_.runs[tensor]) {
      auto const terms = gradient.subspan(at(run.offset), at(run.length));
      auto const sums = sums_of(run);
      if (static_cast<void const*>(terms.data()) == sums.data) continue;
      adder.add(terms, sums, draw, model_->spans()[tensor].offset + run.offset, draw == 0);
    }
  }
  //! Clears the node's sums of a tensor without a gradient in this step.
  void add_zeros(caller op, context_type const& ctx, std::size_t tensor) {
    if (model_->spans()[tensor].policy == span_policy::frozen) return;
    for (auto const& run : cut_.runs[tensor]) {
      auto const sums = sums_of(run);
      runtime::enqueue_clear(op, ctx, {sums.data, sums.bytes(run.length)});
    }
  }
  //! Reduce-scatters the accumulated gradients of batch `b` within the node. Then calls f(ctx,
  //! mean) with this rank's part of the mean, and a context that has scratch memory for computing
  //! norms.
  template <class F>
  void with_mean(caller op, context_type ctx, std::size_t b, F const& f) {
    auto const parts = batch(b).parts;
    node_.sums(b, batch(b)).visit([&]<class T>(T* sums) {
      arena staging(node_.staging(ctx, mean_bytes<mean_type<T>>(parts)), op);
      auto* const mean = staging.take<mean_type<T>>(parts.row()).data();
      ctx.scratch = staging.rest();
      node_.reduce_scatter(op, ctx, static_cast<T const*>(sums), parts, mean, /*at_once=*/true);
      f(ctx, static_cast<mean_type<T> const*>(mean));
    });
    node_.release(b);
  }

  //! Whether reduce_ahead() is possible. A delayed step's add_up() follows its all-to-all between
  //! the nodes, so a reduce-scatter on the same communicator would wait for the slow link.
  [[nodiscard]] bool can_reduce_ahead() const noexcept {
    return !kept_.empty() && node_.has_norms_apart();
  }
  //! Reduce-scatters batch `b` while the previous step may be in flight, and keeps this rank's part
  //! of the mean. The mean cannot join the residual yet: if that step is skipped, its sums return
  //! to the residual first, and the order of the additions shows in the bits.
  void reduce_ahead(caller op, context_type ctx, std::size_t b) {
    ctx.scratch = node_.staging(ctx, 0);
    node_.sums(b, batch(b)).visit([&]<class T>(T* sums) {
      node_.reduce_scatter(op, ctx, static_cast<T const*>(sums), batch(b).parts, kept_mean(b),
                           /*at_once=*/true);
    });
  }
  //! Like with_mean(), for a batch that reduce_ahead() has averaged.
  template <class F>
  void with_kept_mean(context_type ctx, std::size_t b, F const& f) {
    ctx.scratch = node_.staging(ctx, 0);
    f(ctx, static_cast<float const*>(kept_mean(b)));
  }

  //! Runs `sum`, which adds up the terms of all nodes, and then all-reduces the result within this
  //! node. `share` is a share_check or a share_norm. Returns an add_terms that does nothing.
  [[nodiscard]] add_terms add_up(caller op, context_type const& ctx, add_terms sum, auto share) {
    if (!sum.empty()) runtime::run(op, ctx, sum);
    node_.all_reduce(op, ctx, share);
    return {};
  }

  // The following functions run after the update, or before the first step.

  //! All-gathers the updated weights of batch `b` within the node, in place. `runs` is the host's
  //! view of `weights`. Data that must pass a checksum is staged instead, unless `may_spoil` allows
  //! a failed collective to leave any bytes in the other ranks' parts.
  template <class Weights>
  void gather_updated(caller op, context_type const& ctx, std::size_t b, Weights const& weights,
                      Weights const& runs, bool may_spoil) {
    if constexpr (is_tensor_view<Weights>) {
      if (cut_.part.count > 1 && (may_spoil || !Node::checks_arrival)) {
        if (runs_by_owner_.empty()) runs_by_owner_ = runs_by_owner(*model_, cut_);
        return node_.all_gather(op, ctx, runs, runs_by_owner_[b]);
      }
    }
    all_gather(op, ctx, b, weights);
  }
  //! All-gathers the weights of batch `b`, frozen ones included. `weights` must be in the
  //! node_cut's element order. A flat vector is gathered in place, unless the received data must
  //! first pass a checksum.
  template <class Weights>
  void all_gather(caller op, context_type const& ctx, std::size_t b, Weights weights) {
    using T = pointee<Weights>;
    auto const parts = batch(b).parts;
    weights = weights + batch(b).begin;
    if constexpr (std::is_pointer_v<Weights> && !Node::checks_arrival) {
      node_.all_gather(op, ctx, weights, parts);
    } else if (parts.count > 1) {
      int const own = node_.rank();
      in_rows<T>(op, ctx, parts, 1, [&](auto const& rest, T* rows, auto chunk, auto first) {
        copy(op, ctx, read_only(weights), columns(parts[own], first, chunk),
             rows + chunk[own].begin);
        bool const* failed = nullptr;
        if constexpr (Node::checks_arrival) {
          failed = node_.has_failed();
          if (first > 0) node_.continue_gather();
        }
        node_.all_gather(op, rest, rows, chunk);
        for (int p = 0; p < parts.count; ++p) {
          if (p != own)
            copy(op, ctx, weights, columns(parts[p], first, chunk), rows + chunk[p].begin, failed);
        }
      });
    }
  }
  void all_gather(caller op, context_type const& ctx, auto weights) {
    meet();
    for (std::size_t b = 0; b < batches(); ++b) all_gather(op, ctx, b, weights);
  }

  //! Checks that all ranks of the job start alike, and gives them one id. The optimizer's own check
  //! is not enough, because its communicator contains only one rank of each node.
  void expect_alike(caller op, context_type const& ctx, start_record& own, int gradient_type) {
    auto shared = own;
    // The masks are not compared, because each rank of a node has different ones.
    shared.hashes[start_record::masks] = 0;
    own.id = node_.expect_alike(op, ctx, shared, gradient_type);
  }

 private:
  template <class Mean>
  static std::size_t mean_bytes(node_parts const& parts) {
    workspace_size size;
    size.add<Mean>(parts.row());
    size.add<double>(window_count(parts.row()) + batch_tensors);
    return size.add_bytes(Node::inbox_bytes(parts, /*at_once=*/true)).bytes();
  }
  template <class T>
  static std::size_t rows_bytes(node_parts const& parts) {
    return workspace_size().add<T>(parts.count * parts.row()).bytes() + 2 * workspace_alignment;
  }

  [[nodiscard]] float* kept_mean(std::size_t b) const noexcept {
    return kept_.data() + kept_.size() / batches() * b;
  }
  residual_pointer sums_of(node_run const& run) {
    return node_.sums(run.batch, batch(run.batch)) + (run.position - batch(run.batch).begin);
  }

  //! Splits a collective into chunks that fit the staging buffer, Node::rows(), `copies` times. A
  //! chunk has one row per rank, which holds a slice of that rank's part. For each chunk it calls
  //! f(context with the remaining memory, buffer, the rows' ranges, offset of the slices).
  template <class T, class F>
  void in_rows(caller op, context_type ctx, node_parts const& parts, int copies, F const& f) {
    ctx.scratch = node_.rows(ctx, rows_bytes<T>(parts));
    auto const room = std::ssize(ctx.scratch) - 3 * std::int64_t{workspace_alignment};
    auto const units = room / (std::int64_t{sizeof(T)} * copies * parts.count * parts.alignment);
    auto const most = std::max<std::int64_t>(units, 1) * parts.alignment;
    for (std::int64_t first = 0; first < parts.row(); first += most) {
      auto const length = std::min(most, parts.row() - first);
      arena scratch(ctx.scratch, op);
      auto* const rows = scratch.take<T>(parts.count * length).data();
      f(with_scratch(ctx, scratch), rows, node_parts{parts.count * length, parts.count}, first);
    }
  }
  static index_range columns(index_range part, std::int64_t first, node_parts const& chunk) {
    auto const begin = std::min(part.begin + first, part.end);
    return {begin, std::min(begin + chunk.block, part.end)};
  }
  //! Copies `range` of the tensors into `row` if T is const, and in the other direction otherwise.
  template <class T>
  static void copy(caller op, context_type const& ctx, tensor_view<T> const& tensors,
                   index_range range, std::remove_const_t<T>* row, bool const* skip = nullptr) {
    copy_staged<T> const f{tensors + range.begin, row, range.size()};
    runtime::for_each_index(op, ctx, (range.size() + f.width - 1) / f.width, f, skip);
  }
  template <class T>
  static void copy(caller op, context_type const& ctx, T* flat, index_range range,
                   std::remove_const_t<T>* row, bool const* skip = nullptr) {
    copy_flat<std::remove_const_t<T>> f{flat + range.begin, row, range.size()};
    if constexpr (!std::is_const_v<T>) f = {row, flat + range.begin, range.size()};
    runtime::for_each_index(op, ctx, (range.size() + f.width - 1) / f.width, f, skip);
  }

  Node node_;
  layout const* model_;
  node_cut cut_;
  std::span<float> kept_;
  std::vector<run_list> runs_by_owner_;  // It is empty until the first step with a table.
};

}  // namespace scape::detail
