// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Everything that a sparse_optimizer keeps. It does not depend on the rule, so the code that works
//! on it alone is compiled once per communicator.

#include <algorithm>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/detail/base/scratch_lease.hpp>
#include <scape/detail/base/warning.hpp>
#include <scape/detail/checkpoint/run.hpp>
#include <scape/detail/collective/transfer_buffers.hpp>
#include <scape/detail/comm/registration.hpp>
#include <scape/detail/geometry/buckets.hpp>
#include <scape/detail/host/mask_index.hpp>
#include <scape/detail/optimizer/arguments.hpp>
#include <scape/detail/optimizer/bucket.hpp>
#include <scape/detail/optimizer/config.hpp>
#include <scape/detail/optimizer/graph_slots.hpp>
#include <scape/detail/optimizer/mask_history.hpp>
#include <scape/detail/optimizer/mask_ring.hpp>
#include <scape/detail/optimizer/memory.hpp>
#include <scape/detail/optimizer/step_order.hpp>
#include <scape/detail/optimizer/tensor_intake.hpp>
#include <scape/detail/optimizer/tensor_tables.hpp>
#include <scape/detail/update/norm.hpp>

namespace scape::detail {

//! What the step after load() needs to know.
struct loaded_facts {
  std::uint64_t masks_hash = 0;
  bool whole_master_weights = false;  //!< are in state_arrays::rest, until that step
};

template <communicator C>
struct optimizer_state {
  using context_type = typename C::context_type;
  using runtime = detail::runtime<context_type>;
  static constexpr bool on_host = std::same_as<context_type, host_context>;

  [[nodiscard]] static std::size_t storage_bytes(scape::layout const& l, step_config const& config,
                                                 state_placement const& within = {}) {
    auto const cut = layouts_of(l, config, within);
    auto const owners = owners_of(cut);
    auto const& sharded = owners ? *owners : l;
    workspace_size size;
    state_arrays::add_storage(size, sharded, config);
    mask_ring<C>::add_storage(size, sharded, config.options.lag);
    stored_arguments<context_type>::add_storage(size, l);
    mask_history<context_type>::add_storage(size, sharded, config);
    tensor_tables<context_type>::add_storage(size, model_of(l, within));
    for (auto const& b : buckets_of(l, cut)) bucket<C>::add_storage(size, b);
    if (owners) tensor_intake<C>::add_storage(size, l, cut, *owners, config);
    return size.bytes();
  }
  [[nodiscard]] static std::size_t scratch_bytes(scape::layout const& l, step_config const& config,
                                                 state_placement const& within = {}) {
    if (config.options.buckets > 0) return tensor_intake<C>::scratch_bytes(model_of(l, within));
    workspace_size passes, messages, norm, selection;
    passes.add_bytes(mask_index<context_type>::bytes(l, l.shards()));
    passes.add<double>(window_count(l.max_shard_size()));
    messages.add_bytes(transfer_buffers::most_shared_bytes(l, config.options.format));
    messages.add_bytes(passes.bytes());
    norm.add<double>(most_windows(l));
    selection.add<mask_word>(l.words_per_shard());
    selection.add_bytes(partitioned_topk_mask_bytes<context_type>(l));
    return std::max({messages.bytes(), norm.bytes(), selection.bytes(),
                     lagged_mask_allgather<C>::scratch_bytes(l)});
  }
  //! Returns `config` if it fits the communicator and the layout.
  static step_config checked(C const& comm, scape::layout const& l, step_config const& config) {
    caller const op{"sparse_optimizer", comm.rank(), comm.size()};
    expect_equal(op, "the communicator's size", comm.size(), l.shards(),
                 "a layout has one shard per rank");
    expect_valid(op, l, config.options);
    expect(on_host || !config.options.check_agreement, op,
           "check_agreement is for the host; on streams the ranks are compared before the first "
           "step");
    if (config.options.buckets > 0) expect_fit_for_buckets(op, config);
    return config;
  }

  optimizer_state(C& communicator, scape::layout&& parameters, step_config const& given,
                  state_placement const& within, arena storage, arena offloaded)
      : comm(&communicator),
        layout(std::move(parameters)),
        placed(within),
        config(checked(*comm, layout, given)),
        arrays(sharded(), config, comm->rank(), storage, offloaded),
        masks(*comm, sharded(), config.options.lag, storage),
        arguments(who(), layout, config.options.weight_decay, storage),
        history(sharded(), config, storage),
        tables(model(), storage),
        buckets(make_buckets(storage)),
        intake(owners
                   ? std::make_unique<tensor_intake<C>>(who(), layout, bucket_layouts, *owners,
                                                        buckets, config, arrays.residual, storage)
                   : nullptr),
        spare(storage) {
    expect(!config.options.register_memory || registration<C>::contains(*comm, arrays.state), who(),
           "register_memory needs make_optimizer; register memory of your own with "
           "ncclCommRegister");
    arrays.clear<context_type>(who(), sharded());
    masks.clear(who());
    resume(who(), 0, 0);
  }
  optimizer_state(optimizer_state const&) = delete;
  optimizer_state& operator=(optimizer_state const&) = delete;

  [[nodiscard]] caller who(std::string_view operation = "sparse_optimizer") const noexcept {
    return {operation, comm->rank(), comm->size()};
  }
  [[nodiscard]] int rank() const noexcept { return comm->rank(); }
  [[nodiscard]] int ranks() const noexcept { return comm->size(); }
  //! For rounding_noise.
  [[nodiscard]] int noise_rank() const noexcept { return where.part.file_of(rank()); }
  [[nodiscard]] sparse_optimizer_options const& options() const noexcept { return config.options; }
  //! The layout of the weights and gradients of the whole job.
  [[nodiscard]] scape::layout const& model() const noexcept { return model_of(layout, placed); }
  //! The layout of the sharded state and of the masks.
  [[nodiscard]] scape::layout const& sharded() const noexcept { return owners ? *owners : layout; }
  //! Of an element of the optimizer's vector.
  [[nodiscard]] std::size_t bucket_of(std::int64_t element) const noexcept {
    auto const found = std::ranges::upper_bound(buckets, element, {}, &bucket<C>::end);
    return static_cast<std::size_t>(found - buckets.begin());
  }
  //! From the first add_gradient() until the update.
  [[nodiscard]] bool within_step() const noexcept {
    return intake && (order.next == step_phase::accumulate || order.next == step_phase::update);
  }
  //! Whether a step is counted after its top-k. Counting it before the update saves a launch.
  [[nodiscard]] bool counts_last() const noexcept {
    return !intake && (on_host || config.counts_step_last);
  }
  [[nodiscard]] double norm_bound() const {
    return config.own_norm_bound(model()) / placed.part.count;
  }
  [[nodiscard]] bool settled() const noexcept {
    return slots.started() && buckets[0].densities.settled(slots.calls());
  }
  //! Whether a step may be captured or replayed.
  [[nodiscard]] bool fits_graph() const noexcept { return settled() && !masks.ring().in_flight(); }

  void expect_lengths(caller op, std::size_t weights, std::size_t gradient) const {
    expect(!intake, op, "with options.buckets, a step is add_gradient() and finish_step()");
    expect_equal(op, "the length of weights", static_cast<std::int64_t>(weights), model().size());
    expect_equal(op, "the length of gradient", static_cast<std::int64_t>(gradient), model().size());
  }
  [[nodiscard]] tensor_intake<C>& expect_intake(caller op) const {
    expect(intake != nullptr, op, "this needs options.buckets; without them, call step()");
    return *intake;
  }
  void expect_ready(caller op, context_type const& ctx) const {
    expect_scratch(op, ctx.scratch.size(), needed_scratch);
    scratch_lease::expect_free(op, ctx.scratch);
    order.expect_next(op, step_phase::idle);
    expect(!runtime::is_capturing(op, ctx) || fits_graph(), op,
           "a captured step needs steps before it until settled() is true, and then synchronize()");
  }

  //! Throws argument_error unless the next step can still become a flush, or cease to be one.
  void expect_flush_settable(caller op, bool wanted) const {
    expect(wanted == buckets[0].densities.flushes(slots.calls()) || order.next == step_phase::idle,
           op, "flush has changed within a step; set it before the step's first gradient");
  }
  void set_flush(bool wanted) noexcept {
    for (auto& b : buckets) b.densities.set_flush(slots.calls(), wanted);
  }

  //! Sets the counters of a run that has come so far.
  void resume(caller op, std::int64_t steps, std::int64_t skipped) {
    auto const& o = config.options;
    step_state fresh{.scalars = {o.beta1, o.beta2, o.epsilon},
                     .steps = steps,
                     .skipped_steps = skipped,
                     .divisor = arguments.divisor(),
                     .bias_correction = o.bias_correction,
                     .notice = skips.address(op)};
    fresh.scalars.legacy = config.legacy_scalars;
    runtime::copy(op, arrays.state, &fresh, sizeof(fresh));
    slots.resume(steps + skipped);
    for (auto& b : buckets) b.resume(op, slots.calls());
    history.clear(op);
    if (intake) intake->resume(op, fresh.scalars);
  }
  //! After resume(): `under_way` has the global masks, by slot, on the host.
  void adopt_masks(caller op, std::span<mask_word const> under_way) {
    masks.adopt(op, slots.calls(), under_way, [&](std::span<mask_word const> mask) {
      for (auto& b : buckets) b.adopt(mask);
    });
  }
  //! Before a load: completes what is in flight, or gives it up. Unless that leaves a whole state,
  //! only the load goes on.
  void drain(caller op, context_type const& ctx) {
    join(ctx);
    if (intake) runtime::drain(op, ctx, *comm);
    for (auto& b : buckets) {
      try {
        if (b.sent) b.sent->wait(b.beside_messages(ctx));
      } catch (std::exception const&) {  // NOLINT(bugprone-empty-catch): the next operation tells
      }
      b.sent.reset();
    }
    // Within a step the masks take the memory of its messages.
    if (!masks.ring().drain(for_masks(ctx), *comm) || order.next == step_phase::update ||
        within_step())
      order.next = step_phase::failed;
  }
  //! On CUDA it tells of the steps that the device has finished so far.
  void warn_of_skips() {
    if (auto const row = skips.take(); row != 0) {
      warn(who(),
           std::to_string(row) +
               " steps in a row were skipped, so the weights no longer change. In each, a "
               "rank's gradient had an Inf or a NaN, or the trainer asked to skip. Check the "
               "loss, the weights and the loss scale, or go back to a checkpoint");
    }
  }
  //! The context with the scratch memory in which masks are decoded.
  [[nodiscard]] context_type for_masks(context_type ctx) const noexcept {
    if (intake) ctx.scratch = intake->pool;
    return ctx;
  }
  //! Orders the context's work after what add_gradient() and finish_step() run beside it.
  void join(context_type const& ctx) {
    if (!intake) return;
    intake->residual.join(who(), ctx);
    comm_stream.join(who(), ctx);
    intake->side_stream.join(who(), ctx);
  }
  //! tables.weights() for a step with buckets, whose last update may still be reading the table.
  template <class Weights>
  [[nodiscard]] auto bucket_weights(caller op, context_type const& ctx, Weights& weights) {
    if (!within_step()) join(ctx);
    return tables.weights(op, ctx, weights);
  }
  void synchronize(context_type const& ctx) {
    join(ctx);
    bool const has_messages = order.next == step_phase::update || (intake && intake->has_sent());
    if (!has_messages && masks.ring().in_flight()) {  // which lie where masks are decoded
      expect_scratch(who(), ctx.scratch.size(), needed_scratch);
      order.guarded([&] { masks.ring().wait_all(for_masks(ctx)); });
    }
    runtime::synchronize(who(), ctx, *comm);
    warn_of_skips();
  }
  //! A copy of arrays.state, after the context's work.
  [[nodiscard]] step_state observe(context_type const& ctx) {
    if (config.observers_wait_for_masks && ctx.scratch.size() >= needed_scratch) synchronize(ctx);
    join(ctx);
    runtime::synchronize(who(), ctx, *comm);
    warn_of_skips();
    step_state result;
    runtime::copy(who(), &result, arrays.state, sizeof(result));
    return result;
  }

  // What it was made with.
  C* comm;
  scape::layout layout;
  state_placement placed;
  step_config config;
  std::vector<scape::layout> bucket_layouts = layouts_of(layout, config, placed);
  std::optional<scape::layout> owners = owners_of(bucket_layouts);
  geometry where = geometry_of(model(), placed.part, buckets_of(layout, bucket_layouts));
  std::size_t needed_scratch = scratch_bytes(layout, config, placed);
  double own_norm_bound = norm_bound();
  bool lossy = config.is_lossy(model());

  // In the caller's storage.
  state_arrays arrays;
  mask_ring<C> masks;
  stored_arguments<context_type> arguments;
  mask_history<context_type> history;
  tensor_tables<context_type> tables;
  std::vector<bucket<C>> buckets;
  std::unique_ptr<tensor_intake<C>> intake;  //!< null without options.buckets
  arena spare;

  // Where the training stands.
  graph_slots slots{lagged_mask_allgather<C>::slots(config.options.lag)};
  step_order order;
  step_report running, report;  //!< of the step that has begun, and of the last one
  loaded_facts loaded;
  checkpoint_runs runs;
  typename runtime::notice skips;  //!< see step_state::notice

  typename runtime::beside comm_stream;  //!< for collectives beside the step's kernels

 private:
  static scape::layout const& model_of(scape::layout const& l, state_placement const& within) {
    return *(within.model == nullptr ? &l : within.model);
  }
  //! None without options.buckets.
  static std::vector<scape::layout> layouts_of(scape::layout const& l, step_config const& config,
                                               state_placement const& within) {
    auto const& o = config.options;
    if (o.buckets == 0) return {};
    return detail::bucket_layouts(model_of(l, within), within, o.buckets, o.density);
  }
  static std::span<scape::layout const> buckets_of(scape::layout const& l,
                                                   std::span<scape::layout const> cut) noexcept {
    return cut.empty() ? std::span(&l, 1) : cut;
  }
  SCAPE_COLD std::vector<bucket<C>> make_buckets(arena& storage) const {
    std::vector<bucket<C>> result;
    result.reserve(where.runs.size());
    for (auto const& l : buckets_of(layout, bucket_layouts)) {
      result.emplace_back(who(), l, config, result.empty() ? nullptr : &result.back(),
                          where.runs[result.size()].begin, storage);
    }
    return result;
  }
  static std::optional<scape::layout> owners_of(std::span<scape::layout const> layouts) {
    return layouts.empty() ? std::nullopt : std::optional(owners_layout(layouts));
  }
};

}  // namespace scape::detail
