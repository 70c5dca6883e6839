// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! One whole step of sparse optimizer-state sync. Include the .cuh beside it for streams.
//! detail/step/step.hpp has the step itself.

#include <concepts>
#include <cstddef>
#include <cstdint>
#include <istream>
#include <optional>
#include <ostream>
#include <span>
#include <string_view>
#include <utility>

#include <scape/concepts.hpp>
#include <scape/detail/optimizer/internals.hpp>
#include <scape/detail/optimizer/serialization.hpp>
#include <scape/detail/optimizer/state.hpp>
#include <scape/detail/step/rate_falls.hpp>
#include <scape/detail/step/step.hpp>
#include <scape/layout.hpp>
#include <scape/optim/options.hpp>
#include <scape/span.hpp>
#include <scape/update_rule.hpp>
#include <scape/workspace.hpp>

namespace scape {

namespace detail {
template <class Optimizer>
class directory_call;
}  // namespace detail

//! Adam-like optimizers whose state is sharded over the ranks, and which send the coordinates that
//! are worth it. With density 1 and a float32 wire this is the dense optimizer.
//!
//!     every rank     u = residual + (1 - beta1) gradient; what the mask has of u is sent, the rest
//!                    stays, and so does what rounding to the wire left out
//!     exchange       each owner of a shard gets its part from every rank
//!     owner          the rule updates moments and weights from the mean; their change is sent
//!     all-gather     all ranks' weights follow, equal to the bit
//!     owner          the top k of the rule's scores are the mask of `lag` steps later
//!
//! @tparam Rule  adams, adamw, or one of your own: see update_rule
//! @tparam C     decides where everything is: on the host, or in device memory
//!
//! State and scratch are the caller's; after the first steps nothing is allocated. All methods are
//! collective, except load(), read() and restore(), which ask no peer, and the observers.
template <update_rule Rule, communicator C>
class sparse_optimizer {
 public:
  using context_type = typename C::context_type;

  //! Bytes of the state of one rank.
  [[nodiscard]] static std::size_t storage_bytes(layout const& layout,
                                                 sparse_optimizer_options const& options) {
    return state_type::storage_bytes(
        layout, detail::config_of<Rule>("sparse_optimizer::storage_bytes", layout, options));
  }
  //! Bytes of the residual, for options.offload_residual.
  [[nodiscard]] static std::size_t residual_bytes(layout const& layout,
                                                  wire residual_format = wire::float32) {
    return detail::residual_bytes(layout.size(), residual_format);
  }
  //! Scratch bytes of a step, also of the first ones, in which everything is sent. With damping and
  //! no warm-up there are no such steps, and both sizes follow the density. A flush or the step
  //! after a load may then allocate: see docs/cpp/optimizer.md.
  [[nodiscard]] static std::size_t scratch_bytes(layout const& layout,
                                                 sparse_optimizer_options const& options) {
    return state_type::scratch_bytes(
        layout, detail::config_of<Rule>("sparse_optimizer::scratch_bytes", layout, options));
  }
  //! Bytes of pinned memory that the constructor reserves in a host_staged_communicator, or 0 with
  //! any other communicator. Only a flush, a load or a regroup may need more.
  [[nodiscard]] static std::size_t pinned_bytes(layout const& layout,
                                                sparse_optimizer_options const& options) {
    if (!detail::stages_through_host<C>) return 0;
    auto const config = detail::config_of<Rule>("sparse_optimizer::pinned_bytes", layout, options);
    return detail::pinned_bytes<C>({layout, config.options, {}}, config);
  }

  //! `comm` and `storage` (storage_bytes() of it) must outlive the optimizer, and so must
  //! `residual` (residual_bytes()), which options.offload_residual needs. Before their memory is
  //! used for something else, synchronize().
  sparse_optimizer(C& comm, layout layout, sparse_optimizer_options const& options,
                   context_span<C, std::byte> storage, context_span<C, std::byte> residual = {})
      : sparse_optimizer(comm, std::move(layout), options, storage, residual, {}) {}
  sparse_optimizer(sparse_optimizer const&) = delete;
  sparse_optimizer& operator=(sparse_optimizer const&) = delete;

  //! One step. Every rank passes its own gradient and its copy of the weights, n elements each.
  //! The copies must be equal: at the start, after load(), and if you change them between steps.
  //! If they or the arguments come to differ later, the ranks warn within 32 steps, and refuse
  //! further steps until a load().
  //! Throws argument_error before anything is changed. After a peer_error the communicator is of no
  //! more use: save(), or regroup() on a new one.
  //!
  //! Each of the two is a flat real_range, or a table of tensors: a range in host memory with one
  //! real_range per span of the layout. The results are bitwise the same. Tensors may move between
  //! steps, and trained weights must not overlap. An empty gradient tensor stands for zeros; a
  //! frozen span's weights may be empty too. The table itself is read only during the call.
  //!
  //! With options.buckets it is add_gradient() for every tensor, followed by finish_step().
  //!
  //! With options.delay it applies the changes of the step before, and returns that one's report,
  //! whose `step` is -1 if there was none. It also throws that step's peer_error. Weights, gradient
  //! and scratch memory are free when it returns (on CUDA, in the order of ctx.stream). With
  //! damping, the 64 steps after a jump of a rate end with deliver(): see docs/delay.md.
  template <class Weights, class Gradient>
  step_report const& step(context_type const& ctx, Weights&& weights, Gradient const& gradient,
                          step_arguments const& arguments) {
    auto const op = state_.who("sparse_optimizer::step");
    auto const w = state_.step_weights(op, ctx, weights);
    auto const g = state_.tables.gradient(op, ctx, gradient);
    state_.expect_lengths(op, w.size(), g.size());
    state_.expect_step(op, ctx);
    set_arguments(ctx, arguments);
    return on(op, ctx).run(w, g);
  }
  //! One step with the arguments that were set last, at first step_arguments{}.
  template <class Weights, class Gradient>
  step_report const& step(context_type const& ctx, Weights&& weights, Gradient const& gradient) {
    auto const op = state_.who("sparse_optimizer::step");
    auto const w = state_.step_weights(op, ctx, weights);
    return on(op, ctx).run(w, state_.tables.gradient(op, ctx, gradient));
  }

  //! Between steps, for a last evaluation: waits for the step that options.delay has left in
  //! flight, or that a loaded state had, applies its changes, and returns its report. Does nothing
  //! if there is none. `weights` and exceptions are those of step(). On CUDA it blocks the host
  //! only after a load.
  template <class Weights>
  step_report const& deliver(context_type const& ctx, Weights&& weights) {
    auto const op = state_.who("sparse_optimizer::deliver");
    return on(op, ctx).deliver_now(state_.step_weights(op, ctx, weights));
  }

  //! The three parts of a step, for a trainer whose model is split over further groups of ranks. It
  //! may add up over these groups, behind check(), sums().nonfinite, and behind reduce(),
  //! sums().squared_norm. All parts get the same gradient, which stays as it is until update() is
  //! done. They throw argument_error with options.delay or options.buckets.
  template <class Weights, class Gradient>
  void check(context_type const& ctx, Weights const& weights, Gradient const& gradient) {
    auto const op = state_.who("sparse_optimizer::check");
    state_.expect_no_delay(op);
    detail::expect(state_.loaded.flight.kind == detail::stored_flight::none, op,
                   "the loaded state has changes in flight; call deliver() first");
    auto const w = state_.tables.template weights<false>(op, ctx, weights);
    auto const g = state_.tables.gradient(op, ctx, gradient);
    on(op, ctx).begin(w, g);
    state_.arrive(op, ctx);
    detail::add_now(state_, ctx, on(op, ctx).check(g, false));
  }
  template <class Gradient>
  void reduce(context_type const& ctx, Gradient const& gradient) {
    auto const op = state_.who("sparse_optimizer::reduce");
    auto const g = state_.tables.gradient(op, ctx, gradient);
    state_.expect_no_buckets(op);
    state_.expect_lengths(op, static_cast<std::size_t>(state_.model().size()), g.size());
    detail::add_now(state_, ctx, on(op, ctx).exchange(g, {}));
  }
  template <class Weights, class Gradient>
  step_report const& update(context_type const& ctx, Weights&& weights, Gradient const& gradient) {
    return update(ctx, weights, gradient, detail::do_nothing{});
  }
  //! Calls after_weights() once the new weights are complete (on CUDA, enqueued), and before the
  //! next mask's all-gather starts. A collective of another communicator is safe there if the lag
  //! is at most 1. If it throws, the step has failed half-way.
  template <class Weights, class Gradient, std::invocable Then>
  step_report const& update(context_type const& ctx, Weights&& weights, Gradient const& gradient,
                            Then const& after_weights) {
    auto const op = state_.who("sparse_optimizer::update");
    auto const w = state_.tables.weights(op, ctx, weights);
    auto const g = state_.tables.gradient(op, ctx, gradient);
    state_.expect_no_buckets(op);
    state_.expect_lengths(op, w.size(), g.size());
    return on(op, ctx).finish(w, g, {}, after_weights);
  }

  //! With options.buckets, to overlap the step with the backward pass: hands over the gradient of
  //! the layout's span number `tensor`, a real_range, as soon as the backward pass has made it. It
  //! is added to the residual, and its memory is free when the call returns (on CUDA, in the order
  //! of ctx.stream). A bucket is sent once it and all later ones have the `last` gradient of each
  //! tensor; earlier micro-batches pass false. An empty gradient stands for zeros. Results do not
  //! depend on the order of tensors, which may differ between ranks. All calls of a step take the
  //! same stream.
  //!
  //! A gradient with an Inf or a NaN is dropped, and all ranks skip the step. Until the step is
  //! finished, nothing else may use the communicator. Throws argument_error before anything is
  //! changed, also for a tensor that has had its last gradient; peer_error as step() does.
  template <class Gradient>
  void add_gradient(context_type const& ctx, std::int64_t tensor, Gradient const& gradient,
                    bool last = true) {
    on(state_.who("sparse_optimizer::add_gradient"), ctx)
        .tensors()
        .add(tensor, detail::read_reals<C>(gradient), last);
  }
  //! Sends the buckets that are left, and updates the weights, which are flat or a table as in
  //! step(), with the arguments that were set last. On CUDA the next mask is selected on a stream
  //! of the optimizer's own. Every step that has begun must be finished, or replaced by load().
  template <class Weights>
  step_report const& finish_step(context_type const& ctx, Weights&& weights) {
    auto const op = state_.who("sparse_optimizer::finish_step");
    return on(op, ctx).finish(state_.step_weights(op, ctx, weights));
  }
  //! The two parts of finish_step(), between which a trainer may add up both of sums() over further
  //! groups of ranks.
  void reduce(context_type const& ctx) {
    auto const op = state_.who("sparse_optimizer::reduce");
    state_.expect_no_delay(op);
    state_.arrive(op, ctx);
    on(op, ctx).exchange();
  }
  template <class Weights>
  step_report const& update(context_type const& ctx, Weights&& weights) {
    auto const op = state_.who("sparse_optimizer::update");
    on(op, ctx).update(state_.step_weights(op, ctx, weights));
    return on(op, ctx).select(true);
  }
  //! With options.overlap_forward: orders ctx.stream, which may be any, after the update of a
  //! tensor and of those before it. Does not block the host. On the host a step's weights are
  //! complete.
  void wait_for_weights(context_type const& ctx, std::int64_t tensor) {
    on(state_.who("sparse_optimizer::wait_for_weights"), ctx).wait_for_weights(tensor);
  }

  //! Divides a step's `total` micro-batches among the ranks by their measured speeds. Returns this
  //! rank's next one, or nothing once it has had all, which may be at once. All ranks loop once per
  //! step, with the same `total`:
  //!
  //!     while (auto const part = opt.next_micro_batch(ctx, 12)) forward_and_backward(*part);
  //!
  //! The step uses the mean over all micro-batches, so sum their gradients and leave their number
  //! out of gradient_divisor. The loop's work on the context is timed, so keep evaluations and
  //! collectives outside it. Shares that you have set replace the speeds, and make a run bitwise
  //! repeatable. In a hierarchy a node's ranks get equally many, so `total` must be a multiple of
  //! their number. The first call allocates. On CUDA it blocks only if the device is three steps
  //! behind. Throws argument_error if the step already has gradients, during a capture, and on all
  //! ranks three steps after their totals have differed.
  [[nodiscard]] std::optional<micro_batch> next_micro_batch(context_type const& ctx,
                                                            std::int64_t total) {
    return detail::next_micro_batch(state_.who("sparse_optimizer::next_micro_batch"), ctx, state_,
                                    total);
  }

  //! Learning rate and weight decay of the steps to come, in the order of the context's work. With
  //! buckets, a step's gradient_divisor, flush and shares must be set before its first gradient.
  //! A rate below 1/16 of the group's last nonzero one scales weight_residual() by their ratio.
  //! That call waits for a delayed step in flight.
  void set_arguments(context_type const& ctx, step_arguments const& arguments) {
    auto const op = state_.who("sparse_optimizer::set_arguments");
    detail::expect(!state_type::runtime::is_capturing(op, ctx), op,
                   "a graph does not keep arguments; set them before every launch");
    detail::expect_valid(op, state_.layout, arguments);
    auto resolved = detail::with_division(op, state_, arguments);
    detail::expect(
        !state_.within_step() || resolved.gradient_divisor == state_.arguments.divisor(), op,
        "gradient_divisor has changed within a step; set it before the first add_gradient()");
    detail::expect(!state_.within_step() || std::ranges::equal(resolved.shares, state_.shares), op,
                   "the shares have changed within a step; set them before its first gradient");
    state_.expect_flush_settable(op, arguments.flush);
    detail::follow_rates(op, ctx, state_, arguments);
    detail::note_arguments(state_, arguments);
    state_.set_shares(op, ctx, resolved.shares);
    state_.arguments.set(op, ctx, resolved, state_.trainer_state());
    state_.set_flush(arguments.flush);
  }

  //! In the context's memory: see check().
  struct step_sums {
    double* nonfinite;     //!< ranks that want to skip the step
    double* squared_norm;  //!< of the mean gradient
  };
  [[nodiscard]] step_sums sums() const noexcept {
    return {&state_.arrays.state->nonfinite, &state_.arrays.state->squared_norm};
  }
  //! What set_arguments() sets, for each parameter group of the layout, in the context's memory.
  [[nodiscard]] std::span<group_arguments> arguments() const noexcept {
    return state_.arguments.stored();
  }
  //! step_arguments::gradient_divisor in the context's memory, for a caller that writes arguments()
  //! there itself, such as one whose loss scale is on the device. Write it before each step.
  [[nodiscard]] float* gradient_divisor() const noexcept {
    return &state_.trainer_state()->divisor;
  }

  //! Replaces options.max_norm from the next step on; alike on all ranks. Captured graphs keep the
  //! old value. Throws argument_error between the parts of a step, or for a value that the
  //! constructor refuses.
  void set_max_norm(float max_norm) {
    auto const op = state_.who("sparse_optimizer::set_max_norm");
    using enum detail::step_phase;
    if (!state_.order.is_at(accumulate) && !state_.order.is_at(select))
      state_.order.expect_next(op, idle);
    auto changed = state_.config.options;
    changed.max_norm = max_norm;
    state_.set_max_norm(state_type::checked(*state_.comm, state_.layout,
                                            detail::config_of<Rule>(op, state_.model(), changed)));
  }
  //! Gives each parameter group betas, an epsilon and a bias correction of its own: Rule::update
  //! gets scalars[g] for group g, with u scaled to that beta1. They are in the context's memory,
  //! must outlive the steps, and are yours to correct() before each update and to save. Scores
  //! keep the options' scalars. Throws argument_error unless there is one per group, or
  //! if spans have scales, or with options.delay.
  void use_group_scalars(std::span<rule_scalars const> scalars) {
    auto const op = state_.who("sparse_optimizer::use_group_scalars");
    state_.expect_no_delay(op);
    detail::expect_equal(op, "the number of scalars", std::ssize(scalars),
                         state_.layout.parameter_groups(),
                         "give one per parameter group of the layout");
    detail::expect(!state_.layout.has_scales(), op,
                   "this does not work with lr_scale or decay_scale");
    state_.arguments.group_scalars = scalars.data();
  }

  //! The layout of weights and gradient that it was made with.
  [[nodiscard]] layout const& parameters() const noexcept { return state_.layout; }
  [[nodiscard]] int rank() const noexcept { return state_.comm->rank(); }
  //! Calls of step(), skipped ones too.
  [[nodiscard]] std::int64_t calls() const noexcept { return state_.slots.calls(); }

  //! Whether every step from now on sends equally many values. Then, after synchronizing, steps can
  //! be captured into CUDA graphs: slots() of them in a row, graph[slot()]. To replay, launch
  //! graph[slot()] and call replayed(). Their learning rates are what set_arguments() enqueued
  //! last. After steps without a graph, synchronize() before the next replay. A run with delay,
  //! damping, next_micro_batch() or a host_staged_communicator is never settled.
  [[nodiscard]] bool settled() const noexcept { return state_.settled(); }
  [[nodiscard]] std::int64_t slots() const noexcept { return state_.slots.size(); }
  [[nodiscard]] std::int64_t slot() const {
    detail::expect(state_.fits_graph(), state_.who("sparse_optimizer::slot"),
                   "no graph fits: take steps until settled() is true, then synchronize()");
    state_.notices.expect_no_difference(state_.who("sparse_optimizer::slot"));
    return state_.slots.next();
  }
  void replayed() noexcept {
    state_.report.step = calls();
    state_.slots.count_replay();
    state_.show_notices();
  }

  //! Waits for the masks' all-gathers, which a step leaves running. Call it after a step and before
  //! using another communicator, so that all ranks run their collectives in one order. On CUDA it
  //! orders ctx.stream, which must be the stream of the steps, after them and does not block the
  //! host. Takes no scratch memory and changes no result. Throws peer_error as step() does.
  //! It waits for a delayed step too, which the observers of residual, moments and ages need.
  void wait_for_masks(context_type const& ctx) {
    state_.join(ctx);
    state_.order.guarded([&] { state_.wait_for_mask_transfers(ctx); });
  }
  //! Waits until everything that was enqueued is done; an error at the communicator's deadline.
  //! Takes the scratch memory of a step.
  void synchronize(context_type const& ctx) { state_.synchronize(ctx); }
  //! The last step's report, with what only the context's memory knows. On a stream it
  //! synchronizes. It neither describes nor waits for a delayed step in flight.
  [[nodiscard]] step_report report(context_type const& ctx) {
    auto result = state_.report;
    detail::report_state(result, state_, state_.observe_delivered(ctx));
    return result;
  }
  //! This rank's unsent part of every parameter, n elements in the context's memory. Throws
  //! argument_error unless T is the type of options.residual_format.
  template <class T = float>
  [[nodiscard]] std::span<T const> residual() const {
    auto const all = state_.arrays.residual;
    detail::expect(all.template holds<T>(), state_.who("sparse_optimizer::residual"),
                   all.is_float ? "residual_format is float32; call residual<float>()"
                                : "residual_format is bfloat16; call residual<scape::bfloat16>()");
    return {reinterpret_cast<T const*>(all.data), static_cast<std::size_t>(state_.layout.size())};
  }
  //! Of this rank's shard, in the context's memory; with buckets, of its shard of each, end to end.
  [[nodiscard]] std::span<float const> first_moment() const noexcept { return state_.arrays.m; }
  [[nodiscard]] std::span<float const> second_moment() const noexcept { return state_.arrays.v; }
  //! The owner's master weights minus the model's. Empty for a float32 wire without master_weights.
  [[nodiscard]] std::span<float const> weight_residual() const noexcept {
    return state_.arrays.rest;
  }
  //! Steps since each coordinate was last sent, at most 65535. Without bounded staleness, an age
  //! of 32 or more grows only in steps where this rank's gradient is not zero.
  [[nodiscard]] std::span<std::uint16_t const> ages() const noexcept { return state_.arrays.age; }

  //! Writes this rank's whole state, masks and changes in flight included (it waits for them). Call
  //! it on every rank after the same step. Throws checkpoint_error when `out` fails. After a
  //! failed step it writes what is left, without communication.
  void save(context_type const& ctx, std::ostream& out) { detail::save_state(state_, ctx, out); }

  //! Restores it bit for bit, or throws checkpoint_error and leaves the state as it is. The file
  //! must be of the same rank and shards, rule and lag, and of tensors of the same names and
  //! lengths in the same order; densities, policies, wires and scalars may have changed. What is
  //! frozen by now leaves the masks that were under way. The weights are yours to restore. Every
  //! rank must load; the next step makes sure that all continue alike. Asks nothing of the
  //! communicator, so it works after a failure. It warns if a damped matrix was saved with other
  //! parameter_span::columns.
  void load(context_type const& ctx, std::istream& in) {
    auto state = read(ctx, in);
    restore(state);
  }

  //! Restores the files of all ranks of a run that had another number of them, other shards or
  //! buckets, or a hierarchy, in rank order. Moments, ages and masks keep their bits. The unsent
  //! parts keep their mean over the ranks, to rounding: rank p takes those of the old ranks p, p +
  //! P, p + 2P, ... After a failed step the files of lost ranks are null pointers: their shards
  //! restart, and it warns.
  void load(context_type const& ctx, std::span<std::istream* const> files) {
    auto state = read(ctx, files);
    restore(state);
  }

  //! load() in two parts, between which the ranks can tell each other whether all have read theirs:
  //! read() throws as load() does and leaves the optimizer as it is; restore() takes over what was
  //! read. No step may come between them.
  class loaded_state {
   public:
    //! Steps taken and skipped.
    [[nodiscard]] std::int64_t calls() const noexcept { return loader_.calls(); }

   private:
    friend class sparse_optimizer;
    template <class>
    friend class detail::directory_call;
    explicit loaded_state(detail::checkpoint_loader&& loader) : loader_(std::move(loader)) {}
    detail::checkpoint_loader loader_;
  };
  [[nodiscard]] loaded_state read(context_type const& ctx, std::istream& in) {
    auto state = start_load(ctx);
    detail::load_own_stream(state.loader_, in);
    return state;
  }
  [[nodiscard]] loaded_state read(context_type const& ctx, std::span<std::istream* const> files) {
    auto state = start_load(ctx);
    detail::load_streams(state.loader_, files);
    return state;
  }
  void restore(loaded_state& state) {
    detail::restore_state(state_, state.loader_);
    detail::warn_of_loaded_state(state.loader_);
  }

 private:
  template <class>
  friend class detail::directory_call;
  friend detail::internals;
  using state_type = detail::optimizer_state<C>;

  sparse_optimizer(C& comm, layout&& layout, sparse_optimizer_options const& options,
                   std::span<std::byte> storage, std::span<std::byte> residual,
                   detail::state_placement const& within)
      : state_(comm, std::move(layout),
               state_type::checked(
                   comm, layout,
                   detail::config_of<Rule>({"sparse_optimizer", comm.rank(), comm.size()},
                                           within.model ? *within.model : layout, options)),
               within, arena(storage, {"sparse_optimizer", comm.rank(), comm.size()}),
               arena(residual, {"sparse_optimizer, residual", comm.rank(), comm.size()})) {}

  template <class Topology>
  [[nodiscard]] detail::optimizer_step<C, Rule, Topology> on(detail::caller op,
                                                             context_type const& ctx,
                                                             Topology& topology) {
    return {{{op, ctx, state_, topology}}};
  }
  [[nodiscard]] auto on(detail::caller op, context_type const& ctx) { return on(op, ctx, flat_); }
  [[nodiscard]] loaded_state start_load(context_type const& ctx) {
    return loaded_state(detail::loader_of(state_, ctx));
  }

  detail::flat_topology flat_;
  state_type state_;  // last: it waits for a delayed step, which uses the others
};

}  // namespace scape
