// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Hierarchical data parallelism: dense within a node, sparse between nodes. For CUDA, include
//! hierarchical_optimizer.cuh.

#include <scape/config.hpp>  // first: it tells an old compiler what is wrong

#include <algorithm>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <istream>
#include <optional>
#include <ostream>
#include <span>
#include <string_view>
#include <utility>

#include <scape/detail/checkpoint/part_header.hpp>
#include <scape/detail/comm/placement.hpp>
#include <scape/detail/step/node_collectives.hpp>
#include <scape/detail/step/node_topology.hpp>
#include <scape/hierarchy.hpp>
#include <scape/optim/make_optimizer.hpp>
#include <scape/optim/sparse_optimizer.hpp>

namespace scape {

//! Local rank l of every node works on part l of the flat vector. A step is a dense reduce-scatter
//! within the node, a sparse_optimizer step on the part between the nodes, and a dense all-gather
//! within the node. All ranks use one gradient norm and skip the same steps.
//!
//! With options.buckets, each bucket is split into parts and goes through these stages separately.
//!
//! Members without a comment behave as those of sparse_optimizer. The layout describes the whole
//! vector and has one shard per rank of the job. Its spans, scope and block length apply; the
//! optimizer places the shard boundaries itself. After a peer_error, save(), or regroup() onto
//! a new hierarchy. C is the communicator within a node, and Between the one between the nodes.
template <update_rule Rule, communicator C, communicator Between = C>
class hierarchical_optimizer {
  using inner = sparse_optimizer<Rule, Between>;
  using dense = detail::node_collectives<C, Between>;
  using topology = detail::node_topology<dense>;
  using state_type = detail::optimizer_state<Between>;

 public:
  using context_type = typename C::context_type;

  //! The next three functions return buffer sizes that are large enough for every rank. They throw
  //! argument_error if the options are invalid, or if the layout's number of shards is not a
  //! multiple of `ranks_per_node`.
  [[nodiscard]] static std::size_t storage_bytes(layout const& layout,
                                                 sparse_optimizer_options const& options,
                                                 int ranks_per_node) {
    auto const state = largest(part_storage_bytes, layout, options, ranks_per_node);
    auto const cut = detail::cut_by_bucket(layout, {0, ranks_per_node}, options.buckets);
    auto const [sums, n, staging, kept] = node_memory_of(layout, options, cut);
    return state + dense::storage_bytes(ranks_per_node, sums, n, staging) +
           workspace_size().add<float>(kept).bytes();
  }
  [[nodiscard]] static std::size_t scratch_bytes(layout const& layout,
                                                 sparse_optimizer_options const& options,
                                                 int ranks_per_node) {
    if (options.buckets > 0)
      return largest(state_type::scratch_bytes, layout, options, ranks_per_node);
    return workspace_size()
        .add<float>(detail::node_parts{layout.size(), ranks_per_node}.row())
        .add_bytes(scratch_beside_mean(layout, options, ranks_per_node))
        .bytes();
  }
  [[nodiscard]] static std::size_t residual_bytes(layout const& layout, int ranks_per_node,
                                                  wire residual_format = wire::float32) {
    detail::expect_equal_nodes(name, layout.shards(), ranks_per_node);
    detail::node_parts const parts{layout.size(), ranks_per_node};
    return detail::residual_bytes(parts.longest(), residual_format);
  }

  //! `ranks`, `storage` and, with options.offload_residual, `residual` must outlive the optimizer.
  //! Does not communicate. Throws argument_error for invalid options or too little memory.
  hierarchical_optimizer(hierarchy<C, Between>& ranks, layout const& layout,
                         sparse_optimizer_options const& options,
                         context_span<C, std::byte> storage,
                         context_span<C, std::byte> residual = {})
      : ranks_(&ranks),
        layout_(detail::for_job(ranks, layout)),
        config_(checked(who(), layout_, options)),
        storage_(storage, who()),
        topology_(make_topology()),
        part_(detail::internals::make<inner>(
            ranks.between_nodes(),
            detail::part_layout(layout_, own_part(), options.buckets, options.density),
            config_.options, storage_.rest(), std::span<std::byte>(residual),
            detail::state_placement{&layout_, own_part()})) {
    topology_.node().guard_gradients(state().intake ? state().trainer_state()
                                                    : state().arrays.state);
    if (state().delay || detail::waits_on_host_only<C, Between>) topology_.node().set_norms_apart();
    detail::expect(!config_.options.overlap_node_sums || topology_.node().has_norms_apart() ||
                       ranks.ranks_per_node() == 1,
                   who(), "overlap_node_sums needs a hierarchy with for_norms");
  }

  //! Collective. Every rank passes its whole gradient and its copy of all weights, layout.size()
  //! elements each, flat or as a table of tensors. On CUDA the step is enqueued on ctx.stream.
  //! Throws argument_error before anything is changed. The report's `density` is that of this
  //! rank's part, and its `bytes` are those received from other nodes.
  template <class Weights, class Gradient>
  step_report const& step(context_type const& ctx, Weights&& weights, Gradient const& gradient,
                          step_arguments const& arguments) {
    return run(ctx, weights, gradient, &arguments);
  }
  template <class Weights, class Gradient>
  step_report const& step(context_type const& ctx, Weights&& weights, Gradient const& gradient) {
    return run(ctx, weights, gradient, nullptr);
  }
  //! Accumulates one tensor's gradient in gradient_buffer(). Once a bucket is complete, it is
  //! reduce-scattered within the node; on CUDA this runs on a stream that the optimizer owns. With
  //! options.delay, that waits for finish_step(), unless options.overlap_node_sums is set. On the
  //! host a call that reduces a bucket blocks until the node's other ranks complete it.
  //! Clipping and the check for Inf and NaN apply to the node's mean gradient, separately for each
  //! part of each bucket.
  template <class Gradient>
  void add_gradient(context_type const& ctx, std::int64_t tensor, Gradient const& gradient,
                    bool last = true) {
    auto const tensors = on(who("hierarchical_optimizer::add_gradient"), ctx).tensors();
    between_nodes([&] { tensors.add(tensor, detail::read_reals<C>(gradient), last); });
  }
  //! Returns the optimizer's own buffer for a tensor's gradient, in the context's memory. Requires
  //! options.buckets. To avoid a copy, let the backward pass write or accumulate the gradient here,
  //! pass the span to add_gradient(), and leave it unchanged until finish_step(). The span is empty
  //! for a frozen tensor. Throws argument_error unless T is the type of options.residual_format,
  //! or bfloat16 with options.bfloat16_node_sums.
  template <class T = float>
  [[nodiscard]] std::span<T> gradient_buffer(std::int64_t tensor) {
    auto const op = who("hierarchical_optimizer::gradient_buffer");
    detail::expect(config_.options.buckets > 0, op, "this needs options.buckets");
    auto const all = topology_.node().sums();
    detail::expect(
        all.template holds<T>(), op,
        "the buffer has the type of options.residual_format, or bfloat16 with bfloat16_node_sums");
    auto const& span = detail::expect_tensor(op, layout_, tensor);
    auto const length = span.policy == span_policy::frozen ? 0 : span.length;
    return {reinterpret_cast<T*>(all.data) + span.offset, static_cast<std::size_t>(length)};
  }
  template <class Weights>
  step_report const& finish_step(context_type const& ctx, Weights&& weights) {
    auto const op = who("hierarchical_optimizer::finish_step");
    auto const all = step_weights(op, ctx, weights);
    between_nodes([&] { on(op, ctx).finish(all); });
    return state().report;
  }
  template <class Weights>
  step_report const& deliver(context_type const& ctx, Weights&& weights) {
    auto const op = who("hierarchical_optimizer::deliver");
    auto const all = step_weights(op, ctx, weights);
    between_nodes([&] { on(op, ctx).deliver_now(all); });
    return state().report;
  }
  void wait_for_weights(context_type const& ctx, std::int64_t tensor) {
    on(who("hierarchical_optimizer::wait_for_weights"), ctx).wait_for_weights(tensor);
  }
  [[nodiscard]] std::optional<micro_batch> next_micro_batch(context_type const& ctx,
                                                            std::int64_t total) {
    auto const op = who("hierarchical_optimizer::next_micro_batch");
    return between_nodes([&] { return detail::next_micro_batch(op, ctx, state(), total); });
  }
  void set_arguments(context_type const& ctx, step_arguments const& arguments) {
    between_nodes([&] { part_.set_arguments(ctx, arguments); });
  }

  //! Makes ctx.stream wait for the all-gather of the next mask, which a step leaves running. With
  //! NCCL, call this before a collective on any other communicator; it does not block the host.
  void wait_for_masks(context_type const& ctx) {
    between_nodes([&] { part_.wait_for_masks(ctx); });
  }
  void synchronize(context_type const& ctx) {
    between_nodes([&] { part_.synchronize(ctx); });
    synchronize_node(ctx);
  }
  [[nodiscard]] step_report report(context_type const& ctx) {
    auto result = between_nodes([&] { return part_.report(ctx); });
    synchronize_node(ctx);
    return result;
  }

  [[nodiscard]] layout const& parameters() const noexcept { return layout_; }
  [[nodiscard]] int rank() const noexcept { return ranks_->rank(); }
  [[nodiscard]] std::int64_t calls() const noexcept { return part_.calls(); }
  [[nodiscard]] std::span<group_arguments> arguments() const noexcept { return part_.arguments(); }
  //! part() is the range of the flat vector that this rank syncs with other nodes, and
  //! part_optimizer() holds the residual and moments for it. With buckets, the rank has a separate
  //! range in each bucket, so only the size() of the result is meaningful.
  [[nodiscard]] index_range part() const noexcept {
    return detail::node_parts{layout_.size(), ranks_->ranks_per_node()}[ranks_->local_rank()];
  }
  [[nodiscard]] sparse_optimizer<Rule, Between> const& part_optimizer() const noexcept {
    return part_;
  }

  [[nodiscard]] bool settled() const noexcept { return part_.settled(); }
  [[nodiscard]] std::int64_t slots() const noexcept { return part_.slots(); }
  [[nodiscard]] std::int64_t slot() const { return part_.slot(); }
  void replayed() noexcept { part_.replayed(); }

  void save(context_type const& ctx, std::ostream& out) {
    if (!state().has_failed()) {
      synchronize(ctx);
      state().expect_ready(who("hierarchical_optimizer::save"), ctx);
    }
    detail::write_part(who("hierarchical_optimizer::save"), out, own_part());
    part_.save(ctx, out);
  }
  //! Loads the state that this same rank saved. The nodes, buckets, densities and span policies
  //! must be unchanged, because they determine the shard boundaries.
  void load(context_type const& ctx, std::istream& in) { part_.load(ctx, in); }
  //! Loads and reshards the files of all ranks of an earlier job, listed node by node. That job may
  //! have had nodes of any size, or no hierarchy.
  void load(context_type const& ctx, std::span<std::istream* const> files) {
    part_.load(ctx, files);
  }

 private:
  template <class>
  friend class detail::directory_call;
  friend detail::internals;
  using runtime = detail::runtime<context_type>;
  static constexpr std::string_view name = "hierarchical_optimizer";

  [[nodiscard]] detail::caller who(std::string_view operation = name) const noexcept {
    return {operation, ranks_->rank(), ranks_->size()};
  }
  //! Validates the options against the whole model's layout instead of this rank's part, so that
  //! either all ranks throw or none does.
  static detail::step_config checked(detail::caller op, layout const& whole,
                                     sparse_optimizer_options const& given) {
    auto const config = detail::config_of<Rule>(op, whole, given);
    detail::expect_valid(op, whole, config.options);
    return config;
  }
  template <class Bytes>
  static std::size_t largest(Bytes const& bytes_of, layout const& whole,
                             sparse_optimizer_options const& options, int parts) {
    detail::expect_equal_nodes(name, whole.shards(), parts);
    auto const config = checked(name, whole, options);
    std::size_t most = 0;
    for (int p = 0; p < parts; ++p) {
      auto const part = detail::part_layout(whole, {p, parts}, options.buckets, options.density);
      most = std::max(most, bytes_of(part, config, {&whole, {p, parts}}));
    }
    return most;
  }
  static std::size_t scratch_beside_mean(layout const& whole,
                                         sparse_optimizer_options const& options, int parts) {
    auto const least_rows = std::size_t{1024} * static_cast<std::size_t>(parts + 1);
    return std::max({largest(state_type::scratch_bytes, whole, options, parts),
                     dense::inbox_bytes({whole.size(), parts}), least_rows});
  }
  static std::size_t part_storage_bytes(layout const& part, detail::step_config const& config,
                                        detail::state_placement const& within) {
    return config.options.buckets > 0 || config.options.damping > 0
               ? state_type::storage_bytes(part, config, within)
               : inner::storage_bytes(part, config.options) + tables_bytes(*within.model);
  }
  //! Returns the storage for the tables of tensors. They cover the whole model, although
  //! the inner optimizer works on only one part of it.
  static std::size_t tables_bytes(layout const& whole) {
    workspace_size size;
    detail::tensor_tables<context_type>::add_storage(size, whole);
    detail::weight_hasher<context_type>::add_storage(size, whole);
    return size.bytes();
  }

  [[nodiscard]] detail::model_part own_part() const noexcept {
    return {ranks_->local_rank(), ranks_->ranks_per_node()};
  }
  //! Describes the buffers of the intra-node collectives. Without buckets they are empty, because
  //! those collectives then use the caller's gradient and scratch memory.
  struct node_memory {
    detail::residual_pointer sums;
    std::int64_t length = 0;
    std::size_t staging = 0;
    std::int64_t kept = 0;  //!< See node_topology::kept_length().
  };
  static node_memory node_memory_of(layout const& whole, sparse_optimizer_options const& options,
                                    detail::node_cut const& cut) {
    if (options.buckets == 0) return {};
    auto const sums = options.bfloat16_node_sums ? wire::bfloat16 : options.residual_format;
    return {detail::residual_of(sums), whole.size(), topology::staging_bytes(cut),
            options.overlap_node_sums && cut.part.count > 1 ? topology::kept_length(cut) : 0};
  }
  [[nodiscard]] topology make_topology() {
    auto cut = detail::cut_by_bucket(layout_, own_part(), config_.options.buckets);
    auto const [sums, n, staging, kept] = node_memory_of(layout_, config_.options, cut);
    auto const scratch =
        staging > 0 ? 0 : scratch_beside_mean(layout_, config_.options, own_part().count);
    return {dense(who(), *ranks_, sums, n, staging, scratch, storage_), layout_, std::move(cut),
            storage_.take<float>(kept)};
  }
  [[nodiscard]] state_type& state() noexcept { return detail::internals::of(part_); }
  [[nodiscard]] auto on(detail::caller op, context_type const& ctx) {
    return detail::internals::step_of(part_, op, ctx, topology_);
  }

  template <class F>
  auto between_nodes(F const& f) {
    return detail::on_level(*ranks_, detail::level::between_nodes, f);
  }
  //! Returns the weights in the form that a step takes. Rethrows the exception of a delayed step
  //! that has failed in the background.
  template <class Weights>
  auto step_weights(detail::caller op, context_type const& ctx, Weights& weights) {
    return between_nodes([&] { return state().step_weights(op, ctx, weights); });
  }
  void synchronize_node(context_type const& ctx) {
    detail::on_level(*ranks_, detail::level::within_node, [&] {
      state().finish(ctx, ranks_->within_node());
      auto const& node = topology_.node();
      if (node.has_norms_apart())
        node.on_norm_communicator([&](auto& comm) { state().finish(ctx, comm); });
    });
  }

  template <class Weights, class Gradient>
  step_report const& run(context_type const& ctx, Weights& weights, Gradient const& gradient,
                         step_arguments const* arguments) {
    auto const op = who("hierarchical_optimizer::step");
    auto const w = step_weights(op, ctx, weights);
    auto const g = state().tables.gradient(op, ctx, gradient);
    state().expect_lengths(op, w.size(), g.size());
    detail::expect_scratch(op, ctx.scratch.size(), scratch_bytes_);
    state().expect_step(op, ctx);
    runtime::expect_usable(op, ctx, ranks_->within_node());
    if constexpr (real_range<Weights>) runtime::expect_reachable(op, ctx, {{"weights", w}});
    if constexpr (real_range<Gradient>) runtime::expect_reachable(op, ctx, {{"gradient", g}});
    if (arguments != nullptr) set_arguments(ctx, *arguments);
    between_nodes([&] { on(op, ctx).run(w, g); });
    return state().report;
  }

  //! All-gathers the weights (a std::span or a tensor_list) within the node, after each rank has
  //! loaded its own part from a checkpoint.
  template <class Weights>
  void finish_load(context_type const& ctx, Weights const& weights) {
    topology_.all_gather(who(), ctx, weights.data());
    synchronize_node(ctx);
  }

  hierarchy<C, Between>* ranks_;
  layout layout_;
  detail::step_config config_;
  arena storage_;
  topology topology_;
  inner part_;
  std::size_t scratch_bytes_ = scratch_bytes(layout_, config_.options, ranks_->ranks_per_node());
};

//! What make_optimizer() returns for a hierarchy.
template <update_rule Rule, communicator C, communicator Between = C>
using owning_hierarchical_optimizer =
    owning_optimizer<Rule, hierarchy<C, Between>, hierarchical_optimizer<Rule, C, Between>>;

//! A hierarchical optimizer on the host that owns its memory. `ranks` and `pool` must outlive it.
//! Throws argument_error for invalid options. The .cuh has the overload that takes a stream.
template <update_rule Rule, communicator C, communicator Between>
requires std::same_as<typename C::context_type, host_context>
[[nodiscard]] owning_hierarchical_optimizer<Rule, C, Between> make_optimizer(
    hierarchy<C, Between>& ranks, layout const& layout, sparse_optimizer_options const& options,
    host_pool* pool = nullptr) {
  return {ranks, layout, options, host_context{{}, pool}};
}

}  // namespace scape
