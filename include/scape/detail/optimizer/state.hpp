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
#include <span>
#include <string_view>
#include <utility>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/detail/arithmetic/norm.hpp>
#include <scape/detail/base/phase.hpp>
#include <scape/detail/base/scratch_lease.hpp>
#include <scape/detail/base/shares.hpp>
#include <scape/detail/base/warning.hpp>
#include <scape/detail/comm/extensions.hpp>
#include <scape/detail/optimizer/arguments.hpp>
#include <scape/detail/optimizer/binding_choices.hpp>
#include <scape/detail/optimizer/bucket.hpp>
#include <scape/detail/optimizer/config.hpp>
#include <scape/detail/optimizer/delay_state.hpp>
#include <scape/detail/optimizer/extra_memory.hpp>
#include <scape/detail/optimizer/last_rates.hpp>
#include <scape/detail/optimizer/lineage.hpp>
#include <scape/detail/optimizer/link_follower.hpp>
#include <scape/detail/optimizer/loaded_facts.hpp>
#include <scape/detail/optimizer/mask_history.hpp>
#include <scape/detail/optimizer/mask_ring.hpp>
#include <scape/detail/optimizer/memory.hpp>
#include <scape/detail/optimizer/pace.hpp>
#include <scape/detail/optimizer/pinned_bytes.hpp>
#include <scape/detail/optimizer/rate_jumps.hpp>
#include <scape/detail/optimizer/shape.hpp>
#include <scape/detail/optimizer/step_notices.hpp>
#include <scape/detail/optimizer/step_order.hpp>
#include <scape/detail/optimizer/tensor_intake.hpp>
#include <scape/detail/optimizer/tensor_tables.hpp>
#include <scape/detail/optimizer/weight_hasher.hpp>
#include <scape/detail/primitives/direction_damping.hpp>

namespace scape::detail {

struct checkpoint_runs;  // see checkpoint/listing.hpp
struct kept_states;      // see regroup/regrouping.hpp

template <communicator C>
struct optimizer_state : optimizer_shape {
  using context_type = typename C::context_type;
  using runtime = detail::runtime<context_type>;
  static constexpr bool on_host = std::same_as<context_type, host_context>;

  [[nodiscard]] static std::size_t storage_bytes(scape::layout const& l, step_config const& config,
                                                 state_placement const& within = {}) {
    optimizer_shape const shape(l, config.options, within);
    auto const& sharded = shape.sharded();
    workspace_size size;
    state_arrays::add_storage(size, sharded, config);
    mask_ring<C>::add_storage(size, sharded, config.options.lag);
    stored_arguments<context_type>::add_storage(size, l);
    mask_history<context_type>::add_storage(size, sharded, config);
    tensor_tables<context_type>::add_storage(size, shape.model());
    weight_hasher<context_type>::add_storage(size, shape.model());
    for (auto const& b : shape.bucket_layouts()) bucket<C>::add_storage(size, b);
    if (config.options.buckets > 0) tensor_intake<C>::add_storage(size, shape, config);
    if (config.options.delay > 0) delay_state<C>::add_storage(size, shape, config);
    if (config.options.damping > 0) damper<C>::add_storage(size, shape.matrices, l.shards());
    return size.bytes();
  }
  [[nodiscard]] static std::size_t scratch_bytes(scape::layout const& l, step_config const& config,
                                                 state_placement const& within = {}) {
    auto const& o = config.options;
    if (o.buckets > 0) return tensor_intake<C>::scratch_bytes(within.model ? *within.model : l);
    return std::max({o.delay > 0 ? 0 : message_bytes<C>(l, o.format, config.most_scheduled(l)),
                     workspace_size().add<double>(most_windows(l)).bytes(), selection_bytes<C>(l)});
  }
  //! Validates `config` against the communicator and the layout, and returns it. Throws
  //! argument_error if it is invalid.
  static step_config checked(C const& comm, scape::layout const& l, step_config config) {
    caller const op{"sparse_optimizer", comm.rank(), comm.size()};
    expect_equal(op, "the communicator's size", comm.size(), l.shards(),
                 "a layout has one shard per rank");
    expect_valid(op, l, config.options);
    expect(on_host || !config.options.check_agreement, op,
           "check_agreement is for the host; on CUDA the ranks are compared before the first "
           "step");
    if (config.options.buckets > 0) expect_fit_for_buckets(op, config);
    if (config.options.delay > 0) expect_fit_for_delay(op, config);
    config.fuses_products = config.fuses_products || !on_host;
    return config;
  }

  //! `given` must be a result of checked().
  optimizer_state(C& communicator, scape::layout&& parameters, step_config const& given,
                  state_placement const& within, arena storage, arena offloaded)
      : optimizer_shape(std::move(parameters), given.options, within),
        comm(&communicator),
        config(given),
        needed_scratch(scratch_bytes(layout, config, within)),
        arrays(sharded(), config, comm->rank(), storage, offloaded),
        masks(*comm, sharded(), config.options.lag, storage),
        arguments(who(), layout, storage),
        history(sharded(), config, storage),
        tables(model(), storage),
        hasher(who(), model(), storage) {
    expect(!config.options.bfloat16_node_sums || within.model != nullptr, who(),
           "bfloat16_node_sums needs a hierarchy");
    expect(!config.options.overlap_node_sums || within.model != nullptr, who(),
           "overlap_node_sums needs a hierarchy");
    buckets.reserve(where.runs.size());
    for (auto const& l : bucket_layouts()) {
      buckets.emplace_back(who(), l, config, chosen, buckets.empty() ? nullptr : &buckets.back(),
                           where.runs[buckets.size()].begin, storage);
    }
    if (config.options.buckets > 0) {
      intake = std::make_unique<tensor_intake<C>>(who(), *this, buckets, config, arrays.residual,
                                                  storage);
    }
    expect(!config.options.register_memory || registration<C>::contains(*comm, arrays.state), who(),
           "register_memory needs make_optimizer; register memory of your own with "
           "ncclCommRegister");
    if (config.options.delay > 0) {
      static_cast<void>(comm_lock::of(who(), *comm));
      delay = std::make_unique<delay_state<C>>(who(), *this, config, storage);
    }
    if (config.follows_link() && !within.is_given_densities)
      link = std::make_unique<link_follower<context_type>>(config, where.part.count);
    if (config.rule_decays_matrices) {
      for (auto& m : matrices) m.decay_scale = 0;
    }
    if (config.options.damping > 0) damping = std::make_unique<damper<C>>(who(), matrices, storage);
    if (damping && !damping->plan().has_bases() && where.part.count == 1 &&
        within.slice_begins.empty() && !layout.has_updates())
      warn(who(), "damping finds no span with at least 4 rows and columns, and damps nothing");
    if (intake) intake->take_workspace(who(), bucket_layouts(), storage);
    if (intake && delay) delay->use_workspace(*intake, config);
    // Create the failure flag now and not in a step, since that may allocate pinned memory.
    if constexpr (seals_messages<C>) {
      if (ranks() > 1) static_cast<void>(comm->failure_flag());
    }
    if constexpr (stages_through_host<C>) comm->reserve_pinned(pinned_bytes<C>(*this, config));
    arrays.clear<context_type>(who(), sharded(), within.is_zeroed);
    masks.clear(who());
    resume(who(), 0, 0);
  }
  optimizer_state(optimizer_state const&) = delete;
  optimizer_state& operator=(optimizer_state const&) = delete;

  [[nodiscard]] caller who(std::string_view operation = "sparse_optimizer") const noexcept {
    return {operation, comm->rank(), comm->size()};
  }
  //! Like who(), but with this rank's number in the whole job, whose ranks count node by node.
  [[nodiscard]] caller who_in_job() const noexcept {
    return {who().operation, noise_rank(), ranks() * where.part.count};
  }
  [[nodiscard]] int rank() const noexcept { return comm->rank(); }
  [[nodiscard]] int ranks() const noexcept { return comm->size(); }
  //! The rank in the whole job, which seeds rounding_noise.
  [[nodiscard]] int noise_rank() const noexcept { return where.part.file_of(rank()); }
  [[nodiscard]] sparse_optimizer_options const& options() const noexcept { return config.options; }
  //! Returns the index of the bucket that contains an element of the optimizer's vector.
  [[nodiscard]] std::size_t bucket_of(std::int64_t element) const noexcept {
    auto const found = std::ranges::upper_bound(buckets, element, {}, &bucket<C>::end);
    return at(found - buckets.begin());
  }
  //! Returns this rank's shard of bucket b's residual. If the residual is offloaded, later work on
  //! the context waits for the running copies.
  [[nodiscard]] residual_pointer own_residual(caller op, context_type const& ctx, std::size_t b) {
    if (intake) intake->residual.join(op, ctx);
    auto const all = intake ? intake->residual.of(op, ctx, b) : arrays.residual;
    return all + buckets[b].layout->begin(rank());
  }
  //! Returns the stochastic rounding noise for adding a skipped step's received sums to the
  //! residual. Its `draw` is negative, so it differs from the noise of every gradient.
  [[nodiscard]] rounding_noise noise_of_skip(std::size_t b) const noexcept {
    return {arrays.state, noise_rank(), -2, buckets[b].own_weights};
  }
  //! Returns the size in bytes of one rank's block in a collective that all buckets share.
  [[nodiscard]] std::int64_t joint_block() {
    std::int64_t block = 0;
    for (auto& b : buckets) block += b.exchange().sizes().longest;
    return block;
  }

  //! Whether step number `call` is sent one bucket at a time, because its messages do not all fit
  //! in memory. Needs buckets.
  [[nodiscard]] bool sends_in_pieces(std::int64_t call) const noexcept {
    return call < intake->warm_up.first_whole ||
           (intake->sizes.splits_flush && buckets[0].densities.flushes(call));
  }
  //! Whether the current step is sent in that way. awaits_pieces() tells whether its buckets have
  //! yet to be applied.
  [[nodiscard]] bool in_pieces() const noexcept {
    return intake && intake->pieces != piece_progress::none;
  }
  [[nodiscard]] bool awaits_pieces() const noexcept {
    return intake && intake->pieces == piece_progress::due;
  }
  void expect_no_pieces(caller op) const {
    expect(!awaits_pieces(), op, "a flush was interrupted; call deliver() on all ranks first");
  }

  //! Returns the number of the step that is being communicated, counting skipped steps too. With a
  //! delay, the trainer may already be in the next step.
  [[nodiscard]] std::int64_t call() const noexcept { return running.step; }
  void begin_exchange(context_type const& ctx) {
    running = {};
    running.step = slots.calls();
    time = {};
    if (link) link->choose(call(), chosen, [&] { finish(ctx); });
    if (!is_divided()) return;
    time = {true, time_message::pack(pacing->clock.seconds(), pacing->total)};
    pacing->divider.count_step();
  }
  //! Call it whenever `report` or the number of calls has changed.
  void report_next_density() noexcept {
    if (config.follows_link()) report.next_density = chosen.of(slots.calls());
  }
  //! Notes that the trainer has stopped computing, and from now on waits for the optimizer.
  SCAPE_NOINLINE void arrive(caller op, context_type const& ctx) {
    runtime::expect_usable(op, ctx);
    runtime::run(op, ctx, note_arrival{&trainer_state()->clock});
  }
  //! Returns the function object that starts the step's clock, or later one that does nothing.
  [[nodiscard]] begin_times begin_times_once() noexcept {
    bool const has_begun = std::exchange(time.has_begun, true);
    return {&arrays.state->clock, has_begun ? nullptr : &trainer_state()->clock};
  }
  //! Whether next_micro_batch() has divided the step that the trainer is in, or begins next.
  [[nodiscard]] bool is_divided() const noexcept { return pacing && pacing->step == slots.calls(); }
  //! Whether the step that the trainer is in, or begins next, is delayed.
  [[nodiscard]] bool delays() const noexcept {
    return delay && slots.calls() >= config.delay_start();
  }
  //! Notes the rates of step number `call`, and returns whether that step has to apply its own
  //! weight update in spite of a delay. Call it once per step. A flush has to, whatever its rate.
  [[nodiscard]] bool follow_jumps(std::int64_t call) noexcept {
    return buckets[0].densities.flushes(call) || jumps.follow(arguments.staged());
  }
  //! Whether the trainer's current step sends no bucket until it has all gradients. Needs buckets.
  [[nodiscard]] bool sends_late() const noexcept {
    return delays() || sends_in_pieces(slots.calls());
  }
  [[nodiscard]] bool in_flight() const noexcept { return delay && delay->in_flight; }
  [[nodiscard]] bool has_failed() const noexcept { return order.is_at(step_phase::failed); }
  //! Returns the step_state that the trainer's calls use. With a delay it is separate from the
  //! state of the step that runs in the background.
  [[nodiscard]] step_state* trainer_state() const noexcept {
    return delay ? delay->trainer_state : arrays.state;
  }
  //! Whether add_gradient() has begun a step whose update has not run.
  [[nodiscard]] bool within_step() const noexcept {
    return intake && (order.is_at(step_phase::accumulate) || order.is_at(step_phase::update));
  }
  //! Whether the step counter advances after the top-k. Otherwise it advances before the update,
  //! which saves a kernel launch.
  [[nodiscard]] bool counts_last() const noexcept { return !intake && on_host; }
  //! Whether a whole gradient is added to the residual tensor by tensor, before it is packed.
  [[nodiscard]] bool adds_by_tensor() const noexcept { return damping || layout.has_updates(); }
  [[nodiscard]] bool needs_own_norm() const {
    return options().skip_nonfinite || own_norm_bound != 0;
  }
  [[nodiscard]] double norm_bound(step_config const& with) const {
    return with.own_norm_bound(model()) / where.part.count;
  }
  //! Adopts step_arguments::shares, which must be valid. A step in flight keeps the old ones.
  void set_shares(caller op, context_type const& ctx, std::span<double const> wanted) {
    if (!std::ranges::equal(wanted, shares)) change_shares(op, ctx, wanted);
  }
  SCAPE_COLD void change_shares(caller op, context_type const& ctx,
                                std::span<double const> wanted) {
    if (damping) damping->set_shares(op, ctx, wanted);
    if (damping && binding.audits)
      runtime::run(op, ctx, set_shares_hash{&arrays.state->drift, damping->substitutes_hash()});
    shares.assign(wanted.begin(), wanted.end());
    own_norm_bound = equal_norm_bound * excess_share(shares, rank());
  }
  //! Adopts the max_norm of `changed`. A step in flight keeps the old one.
  void set_max_norm(step_config const& changed) {
    equal_norm_bound = norm_bound(changed);
    own_norm_bound = equal_norm_bound * excess_share(shares, rank());
    if (delay) delay->next_max_norm = changed.options.max_norm;
    if (!in_flight()) config = changed;
  }
  void end_flight() noexcept {
    delay->in_flight = false;
    delay->saved = {};
    config.options.max_norm = delay->next_max_norm;
  }
  [[nodiscard]] bool settled() const noexcept {
    return !delay && !damping && !pacing && !stages_through_host<C> && slots.started() &&
           buckets[0].densities.settled(slots.calls());
  }
  //! Whether the next step may be captured into a CUDA graph, or replayed from one.
  [[nodiscard]] bool fits_graph() const noexcept { return settled() && !masks.ring().in_flight(); }

  void expect_lengths(caller op, std::size_t weights, std::size_t gradient) const {
    expect_equal(op, "the length of weights", static_cast<std::int64_t>(weights), model().size());
    expect_equal(op, "the length of gradient", static_cast<std::int64_t>(gradient), model().size());
  }
  void expect_no_buckets(caller op) const {
    expect(!intake, op,
           "with options.buckets, the parts of a step are add_gradient(), reduce(ctx) and "
           "update(ctx, weights)");
  }
  [[nodiscard]] tensor_intake<C>& expect_intake(caller op) const {
    expect(intake != nullptr, op, "this needs options.buckets; without them, call step()");
    return *intake;
  }
  SCAPE_NOINLINE void expect_ready(caller op, context_type const& ctx) const {
    expect_scratch(op, ctx.scratch.size(), needed_scratch);
    scratch_lease::expect_free(op, ctx.scratch);
    order.expect_next(op, step_phase::idle);
    expect(!runtime::is_capturing(op, ctx) || fits_graph(), op,
           delay     ? "a step with delay ends in the next one, so it cannot be captured"
           : damping ? "steps with damping differ from each other, so they cannot be captured"
           : pacing  ? "an optimizer that divides its batches cannot be captured"
           : stages_through_host<C>
               ? "a step that waits on the host cannot be captured"
               : "a captured step needs steps before it until settled() is true, and then "
                 "synchronize()");
  }
  //! The same, and the ranks must not have come to differ.
  void expect_step(caller op, context_type const& ctx) const {
    expect_ready(op, ctx);
    notices.expect_no_difference(op);
  }
  //! Throws argument_error if options.delay is set. It guards the calls that let the trainer act
  //! between a step's all-to-all and its update, since a delayed step runs both in the background.
  void expect_no_delay(caller op) const {
    expect(!delay, op,
           "with delay the update runs beside the trainer; call step() or finish_step()");
  }

  //! Throws argument_error if `wanted` would change the flush setting of a step that has begun.
  void expect_flush_settable(caller op, bool wanted) const {
    expect(wanted == buckets[0].densities.flushes(slots.calls()) || order.is_at(step_phase::idle),
           op, "flush has changed within a step; set it before the step's first gradient");
  }
  void set_flush(bool wanted) {
    if (wanted == buckets[0].densities.flushes(slots.calls())) return;
    // Wait for a delayed step's background thread, which reads the density schedules.
    if constexpr (on_host || stages_through_host<C>) {
      if (in_flight()) delay->background.await_end();
    }
    for (auto& b : buckets) b.densities.set_flush(slots.calls(), wanted);
  }

  //! Call it only on a new optimizer.
  void bind(binding_choices const& choices) {
    binding = choices;
    resume(who(), 0, 0);
  }
  //! Resets the counters and per-step state to continue after `steps` taken and `skipped` skipped
  //! steps.
  void resume(caller op, std::int64_t steps, std::int64_t skipped) {
    auto const& o = config.options;
    step_state fresh{.scalars = {o.beta1, o.beta2, o.epsilon, o.damping > 0},
                     .steps = steps,
                     .skipped_steps = skipped,
                     .divisor = arguments.divisor(),
                     .bias_correction = o.bias_correction,
                     .notice = notices.address(op)};
    notices.forget_differences();
    if (binding.audits) fresh.drift = new_drift_check(op);
    runtime::copy(op, arrays.state, &fresh, sizeof(fresh));
    if (delay) {
      runtime::copy(op, delay->trainer_state, &fresh, sizeof(fresh));
      end_flight();
      report = {};
      report.step = -1;
    }
    slots.resume(steps + skipped);
    if (pacing && pacing->step != pacing->no_step) pacing->step = pacing->replaced_step;
    for (auto& b : buckets) b.resume(op, slots.calls());
    chosen.restart();
    if (link) link->restart();
    report_next_density();
    history.clear(op);
    if (intake) intake->resume(op, fresh.scalars, ranks());
  }
  [[nodiscard]] drift_state new_drift_check(caller op) {
    drift_state drift{notices.address(op), arguments.stored().data()};
    drift.group_count = layout.parameter_groups();
    drift.node = rank();
    drift.local_rank = where.part.index;
    drift.ranks_per_node = where.part.count;
    drift.follows_first_rate = binding.follows_first_rate;
    if (damping) drift.shares_hash = damping->substitutes_hash();
    return drift;
  }
  //! Adopts the global masks that a checkpoint holds for the next steps. `under_way` is in host
  //! memory, ordered by slot of the mask ring. Call it after resume().
  void adopt_masks(caller op, std::span<mask_word const> under_way) {
    masks.adopt(op, slots.calls(), under_way, [&](std::span<mask_word const> mask) {
      for (auto& b : buckets) b.adopt(mask);
    });
    if (config.follows_link()) recover_density();
  }
  //! Finds the density at which the loaded mask was selected, since a checkpoint holds only that
  //! mask. The plans' counts are linear in the density, up to rounding.
  SCAPE_COLD void recover_density() {
    double loaded_count = 0, none = 0, all = 0;
    for (auto& b : buckets) {
      b.densities.plan(slots.calls(), b.plan);
      loaded_count += static_cast<double>(b.plan.total());
      none += static_cast<double>(b.layout->plan(0).total());
      all += static_cast<double>(b.layout->plan(1).total());
    }
    if (loaded_count > none && all > none) {
      chosen.choose(slots.calls(),
                    config.densities().nearest((loaded_count - none) / (all - none)));
    }
    report_next_density();
  }
  //! Completes or abandons all running collectives. Marks the optimizer as failed if that leaves
  //! its state incomplete.
  void drain(caller op, context_type const& ctx) {
    try {
      join(ctx);
    } catch (error const&) {  // NOLINT(bugprone-empty-catch): the step is marked as failed
    }
    if (intake || delay) runtime::drain(op, ctx, *comm);
    for (auto& b : buckets) {
      try {
        if (b.sent) b.sent->wait(b.beside_messages(ctx));
      } catch (std::exception const&) {  // NOLINT(bugprone-empty-catch): the next operation tells
      }
      b.sent.reset();
    }
    if (damping && !damping->drain(op, ctx, *comm)) order.fail();
    // Decoding the masks overwrites the messages of an unfinished step, so such a step fails.
    if (!masks.ring().drain(for_masks(ctx), *comm) || order.is_at(step_phase::update) ||
        within_step() || awaits_pieces())
      order.fail();
  }
  SCAPE_NOINLINE void show_notices() {
    notices.warn_of_skips(who());
    notices.warn_of_differences(who_in_job(), slots.calls(), binding.follows_first_rate);
  }
  //! Returns `ctx` with the scratch memory in which masks are decoded.
  [[nodiscard]] context_type for_masks(context_type ctx) const noexcept {
    if (intake) ctx.scratch = intake->pool;
    return ctx;
  }
  //! Waits for the all-gather of the damping bases. It runs concurrently with the mask's
  //! all-gather, so every wait for the masks must call this function too.
  void wait_for_bases(context_type const& ctx) {
    try {
      if (damping) damping->wait(ctx);
    } catch (peer_error const&) {  // A GPU may have found the cause only after the refresh began.
      notices.expect_same_shares(who_in_job(), /*matters=*/true);
      throw;
    }
  }
  void wait_for_mask_transfers(context_type const& ctx) {
    wait_for_bases(ctx);
    masks.ring().wait_for_transfers(ctx);
  }
  void complete_masks(context_type const& ctx) {
    wait_for_bases(ctx);
    masks.ring().wait_all(for_masks(ctx));
  }
  //! Returns the bytes that this rank receives in the current step's all-gathers of the next mask
  //! and of the damping bases.
  [[nodiscard]] std::int64_t mask_bytes() const noexcept {
    bool const has_bases = damping && damping->refreshes(call());
    return masks.ring().received_bytes() + (has_bases ? damping->received_bytes() : 0);
  }
  //! Makes the context wait for the delayed step in flight, and rethrows any exception of that
  //! step.
  SCAPE_NOINLINE void await_delayed(context_type const& ctx) {
    if (!in_flight()) return;
    phase<context_type> const waiting("scape::wait");
    order.guarded([&] { delay->background.join(who(), ctx); });
  }
  //! Makes the context wait for all work on the optimizer's background thread and side streams.
  SCAPE_NOINLINE void join(context_type const& ctx) {
    await_delayed(ctx);
    if (!intake) return;
    intake->residual.join(who(), ctx);
    comm_stream.join(who(), ctx);
    intake->side_stream.join(who(), ctx);
  }
  //! Returns tables.weights() for a step. It first waits for the previous update, which may still
  //! be reading the table of tensor addresses.
  template <class Weights>
  [[nodiscard]] auto step_weights(caller op, context_type const& ctx, Weights& weights) {
    if (delay && runtime::is_capturing(op, ctx)) expect_ready(op, ctx);
    if (order.is_at(step_phase::idle) || order.is_at(step_phase::accumulate)) arrive(op, ctx);
    within_step() ? await_delayed(ctx) : join(ctx);
    return tables.weights(op, ctx, weights);
  }
  void synchronize(context_type const& ctx) {
    join(ctx);
    if (damping && damping->in_flight()) order.guarded([&] { wait_for_bases(ctx); });
    bool const has_messages = order.is_at(step_phase::update) || (intake && intake->has_sent());
    // Decoding a mask would overwrite the messages of an unfinished step.
    if (!has_messages && masks.ring().in_flight()) {
      expect_scratch(who(), ctx.scratch.size(), needed_scratch);
      order.guarded([&] { masks.ring().wait_all(for_masks(ctx)); });
    }
    finish(ctx);
    show_notices();
  }
  //! Waits for the context's work. If a collective failed, marks the step as failed and rethrows.
  void finish(context_type const& ctx) { finish(ctx, *comm); }
  void finish(context_type const& ctx, auto& used) {
    try {
      runtime::synchronize(who(), ctx, used);
    } catch (argument_error const&) {
      throw;
    } catch (error const&) {
      order.fail();
      throw;
    }
  }
  //! Waits for all enqueued work, and returns a host copy of the step_state.
  [[nodiscard]] step_state observe(context_type const& ctx) {
    join(ctx);
    finish(ctx);
    show_notices();
    return read(arrays.state);
  }
  //! Returns the step_state of the last step whose update was applied to the weights. It does not
  //! wait for a delayed step that is still in flight.
  [[nodiscard]] step_state observe_delivered(context_type const& ctx) {
    if (!in_flight()) return observe(ctx);
    finish(ctx);
    return read(delay->trainer_state);
  }
  [[nodiscard]] step_state read(step_state const* in_context) const {
    step_state result;
    runtime::copy(who(), &result, in_context, sizeof(result));
    return result;
  }

  C* comm;
  step_config config;
  binding_choices binding;
  std::size_t needed_scratch;
  std::vector<double> shares;  //!< A copy of step_arguments::shares.
  //! A rank's own gradient is clipped to the first bound if its share is at most the mean.
  double equal_norm_bound = norm_bound(config), own_norm_bound = equal_norm_bound;
  bool lossy = config.is_lossy(model());
  chosen_densities chosen{config};

  // These two are declared before `buckets`, so that they outlive the transfers that use them.
  //! Holds messages that exceed the caller's memory: see message_memory.hpp.
  extra_memory<context_type> extra;

  // These members keep their arrays in the storage that the caller gave to the optimizer.
  state_arrays arrays;
  mask_ring<C> masks;
  stored_arguments<context_type> arguments;
  mask_history<context_type> history;
  tensor_tables<context_type> tables;
  weight_hasher<context_type> hasher;
  std::vector<bucket<C>> buckets;
  std::unique_ptr<tensor_intake<C>> intake;  //!< null without options.buckets
  std::unique_ptr<damper<C>> damping;        //!< null without options.damping

  // The host's bookkeeping of steps.
  graph_slots slots{lagged_mask_allgather<C>::slots(config.options.lag)};
  step_order order;
  step_report running, report;  //!< The reports of the current step and of the last finished one.
  //! A moving average of the time spent waiting for the other ranks' non-finite flags.
  //! whole_gradient::sends_early() reads it.
  double flag_wait_ms = 0;
  //! Whether damping replaces the rule's own kind of weight decay, and has yet to warn of that.
  bool replaces_rule_decay = false;
  step_notices<context_type> notices;
  std::unique_ptr<pace<context_type>> pacing;  //!< null until the first next_micro_batch()
  //! Null without options.least_density, or if a framework chooses the densities.
  std::unique_ptr<link_follower<context_type>> link;
  bool has_advised_adaptive = false;
  travelling_time time;
  last_rates rates{config.follows_rates() && model().size() > 0 ? at(layout.parameter_groups())
                                                                : 0};
  //! An empty node part loads no such history, so a job that has one follows no jumps.
  rate_jumps jumps{config.options.damping > 0 &&
                           node_parts{model().size(), where.part.count}[0].size() > 0
                       ? at(layout.parameter_groups())
                       : 0};

  // State that only checkpointing and regroup() set.
  loaded_facts<C> loaded;
  std::shared_ptr<checkpoint_runs> runs;
  lineage origin;
  std::shared_ptr<kept_states> kept;

  //! The stream for collectives that run concurrently with the step's kernels.
  typename runtime::beside comm_stream;
  //! Null without options.delay. It is declared last and so destroyed first, because its background
  //! step uses the members above until it ends.
  std::unique_ptr<delay_state<C>> delay;
};

}  // namespace scape::detail
