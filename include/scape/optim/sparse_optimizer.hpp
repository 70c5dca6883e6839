// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! One whole step of sparse optimizer-state sync. Include the .cuh beside it for streams.

#include <algorithm>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <istream>
#include <ostream>
#include <ranges>
#include <span>
#include <string>
#include <string_view>
#include <type_traits>
#include <utility>
#include <vector>

#include <scape/compat/legacy_members.hpp>
#include <scape/compat/legacy_options.hpp>
#include <scape/compat/legacy_step.hpp>
#include <scape/concepts.hpp>
#include <scape/detail/base/phase.hpp>
#include <scape/detail/base/scratch_lease.hpp>
#include <scape/detail/checkpoint.hpp>
#include <scape/detail/comm/registration.hpp>
#include <scape/detail/mask/mask_ranges.hpp>
#include <scape/detail/messages.hpp>
#include <scape/detail/optimizer/density_schedule.hpp>
#include <scape/detail/optimizer/same_start.hpp>
#include <scape/detail/optimizer/scaled_groups.hpp>
#include <scape/detail/optimizer_state.hpp>
#include <scape/detail/score_choice.hpp>
#include <scape/detail/step_norms.hpp>
#include <scape/float16.hpp>
#include <scape/lagged_mask_allgather.hpp>
#include <scape/layout.hpp>
#include <scape/optim/options.hpp>
#include <scape/optim/rule.hpp>
#include <scape/partitioned_topk_mask.hpp>
#include <scape/single_buffer_moment_rebuild.hpp>
#include <scape/sparse_all_gather.hpp>
#include <scape/sparse_reduce_scatter.hpp>
#include <scape/step_plan.hpp>
#include <scape/workspace.hpp>

namespace scape {

template <update_rule, communicator>
class hierarchical_optimizer;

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
//! @tparam Wire, Statistic  deprecated: see docs/upgrading.md
//!
//! State and scratch are the caller's; after the first steps nothing is allocated. All methods are
//! collective, except load(), read() and restore(), which ask no peer, and the observers.
template <optimizer_rule Rule, communicator C, class Wire = wire_of_options,
          statistic_choice Statistic = statistic_of_options>
class sparse_optimizer : public detail::legacy_members<sparse_optimizer<Rule, C, Wire, Statistic>,
                                                       typename C::context_type> {
 public:
  using context_type = typename C::context_type;

  //! Bytes of the state of one rank.
  [[nodiscard]] static std::size_t storage_bytes(layout const& layout,
                                                 sparse_optimizer_options const& given) {
    auto const options = detail::resolved<Rule, Wire>("sparse_optimizer::storage_bytes", given);
    auto const shard = layout.max_shard_size();
    return detail::scaled_groups<context_type>::storage(layout)
        .template add<float>(options.offload_residual ? 0 : layout.size())
        .template add<float>(shard)
        .template add<float>(Rule::keeps_second_moment ? shard : 0)
        .template add<float>(keeps_weights(options) ? shard : 0)
        .template add<std::uint16_t>(shard)
        .template add<mask_word>(
            lagged_mask_allgather<C>::compact_storage_words(layout, options.lag))
        .template add<mask_word>(layout.trained_words())
        .template add<topk_hint>(detail::most_per_shard(layout, &layout::groups))
        .template add<group_arguments>(layout.parameter_groups())
        .template add<mask_word>(detail::mask_history<context_type>::storage_words(layout, options))
        .template add<double>(start_doubles * layout.shards())
        .template add<detail::step_state>(1)
        .bytes();
  }
  //! Bytes of the residual, for options.offload_residual.
  [[nodiscard]] static std::size_t residual_bytes(layout const& layout) {
    return workspace_size().add<float>(layout.size()).bytes();
  }
  //! Scratch bytes of a step, also of the first ones, in which everything is sent.
  [[nodiscard]] static std::size_t scratch_bytes(layout const& layout,
                                                 sparse_optimizer_options const& given) {
    auto const options = detail::resolved<Rule, Wire>("sparse_optimizer::scratch_bytes", given);
    auto const messages = workspace_size()
                              .add_bytes(message_buffers::bytes(layout, options.format))
                              .add_bytes(detail::fused_scratch_bytes<context_type>(layout))
                              .bytes();
    auto const mask = workspace_size()
                          .template add<mask_word>(layout.words_per_shard())
                          .add_bytes(partitioned_topk_mask_bytes<context_type>(layout))
                          .bytes();
    auto const norm = workspace_size().add<double>(detail::most_windows(layout)).bytes();
    return std::max({messages, mask, norm, lagged_mask_allgather<C>::scratch_bytes(layout)});
  }

  //! `comm` and `storage` (storage_bytes() of it) must outlive the optimizer, and so must
  //! `residual` (residual_bytes()), which options.offload_residual needs. Before their memory is
  //! used for something else, synchronize().
  sparse_optimizer(C& comm, layout layout, sparse_optimizer_options const& options,
                   std::span<std::byte> storage, std::span<std::byte> residual = {},
                   Statistic statistic = {})
      : sparse_optimizer(comm, std::move(layout), options,
                         arena(storage, {"sparse_optimizer", comm.rank(), comm.size()}),
                         arena(residual, {"sparse_optimizer, residual", comm.rank(), comm.size()}),
                         std::move(statistic)) {}
  template <std::same_as<Statistic> S>
  sparse_optimizer(C& comm, layout layout, sparse_optimizer_options const& options,
                   std::span<std::byte> storage, S statistic)
      : sparse_optimizer(comm, std::move(layout), options, storage, {}, std::move(statistic)) {}
  sparse_optimizer(sparse_optimizer const&) = delete;
  sparse_optimizer& operator=(sparse_optimizer const&) = delete;

  //! One step. Every rank passes its own gradient and its copy of the weights, n elements each:
  //! spans or vectors. The copies must be equal: at the start, after load(), and if you change them
  //! between steps. Throws argument_error before anything is changed. After a peer_error the
  //! communicator is of no more use: make it (over MPI, the processes) and the optimizer anew, and
  //! load().
  template <std::ranges::contiguous_range Weights, std::ranges::contiguous_range Gradient>
  step_report const& step(context_type const& ctx, Weights&& weights, Gradient const& gradient,
                          step_arguments const& arguments) {
    auto const op = who("sparse_optimizer::step");
    expect_lengths(op, std::ranges::size(weights), std::ranges::size(gradient));
    expect_ready(op, ctx);
    set_arguments(ctx, arguments);
    return step(ctx, weights, gradient);
  }
  //! One step with the arguments that were set last, at first step_arguments{}.
  template <std::ranges::contiguous_range Weights, std::ranges::contiguous_range Gradient>
  step_report const& step(context_type const& ctx, Weights&& weights, Gradient const& gradient) {
    std::span const w(std::ranges::data(weights), std::ranges::size(weights));
    std::span const g(std::ranges::data(gradient), std::ranges::size(gradient));
    auto const nonfinite = check_part(ctx, w, g);
    auto const norm = reduce_part(ctx, g, nonfinite);
    return update_part(ctx, w, g, norm, [] {});
  }
  //! c2d1980's spelling, step<Gradient>(...).
  template <class Gradient>
  step_report const& step(context_type const& ctx, std::span<float> weights,
                          std::span<std::type_identity_t<Gradient> const> gradient,
                          step_arguments const& arguments) {
    return step(ctx, weights, gradient, arguments);
  }

  //! The three parts of a step, for a trainer whose model is split over further groups of ranks. It
  //! may add up over these groups, behind check(), sums().nonfinite, and behind reduce(),
  //! sums().squared_norm. All parts get the same gradient, which stays as it is until update() is
  //! done.
  template <class Weight, class Gradient>
  void check(context_type const& ctx, std::span<Weight> weights, std::span<Gradient> gradient) {
    add_now(ctx, check_part(ctx, weights, gradient));
  }
  template <class Gradient>
  void reduce(context_type const& ctx, std::span<Gradient> gradient) {
    add_now(ctx, reduce_part(ctx, gradient, {}));
  }
  template <class Weight, class Gradient>
  step_report const& update(context_type const& ctx, std::span<Weight> weights,
                            std::span<Gradient> gradient) {
    return update(ctx, weights, gradient, [] {});
  }
  //! Calls after_weights() once the new weights are complete (on CUDA, enqueued), and before the
  //! next mask's all-gather starts. A collective of another communicator is safe there if the lag
  //! is at most 1. If it throws, the step has failed half-way.
  template <class Weight, class Gradient, std::invocable Then>
  step_report const& update(context_type const& ctx, std::span<Weight> weights,
                            std::span<Gradient> gradient, Then const& after_weights) {
    return update_part(ctx, weights, gradient, {}, after_weights);
  }

  //! Learning rate and weight decay of the steps to come, in the order of the context's work.
  void set_arguments(context_type const& ctx, step_arguments const& arguments) {
    auto const op = who("sparse_optimizer::set_arguments");
    detail::expect(!runtime::is_capturing(op, ctx), op,
                   "a graph does not keep arguments; set them before every launch");
    detail::expect_valid(op, layout_, arguments);
    auto const weight_decay = detail::weight_decay_of(op, options_, arguments);
    std::vector<group_arguments>& groups = group_arguments_;
    if (arguments.groups.empty()) {
      std::ranges::fill(groups, group_arguments{arguments.lr, weight_decay});
    } else {
      std::ranges::copy(arguments.groups, groups.begin());
    }
    runtime::enqueue_copy(op, ctx, groups_.data(), groups.data(), groups_.size_bytes());
    if (arguments.gradient_divisor == divisor_) return;
    runtime::run(op, ctx, detail::set_divisor{state_, arguments.gradient_divisor});
    divisor_ = arguments.gradient_divisor;
  }

  //! In the context's memory: see check().
  struct step_sums {
    double* nonfinite;     //!< ranks that want to skip the step
    double* squared_norm;  //!< of the mean gradient
  };
  [[nodiscard]] step_sums sums() const noexcept {
    return {&state_->nonfinite, &state_->squared_norm};
  }
  //! What set_arguments() sets, for each parameter group of the layout, in the context's memory.
  [[nodiscard]] std::span<group_arguments> arguments() const noexcept { return groups_; }
  //! step_arguments::gradient_divisor in the context's memory, for a caller that writes arguments()
  //! there itself, such as one whose loss scale is on the device. Write it before each step.
  [[nodiscard]] float* gradient_divisor() const noexcept { return &state_->divisor; }

  //! Replaces options.max_norm from the next step on; alike on all ranks. Captured graphs keep the
  //! old value. Throws argument_error within a step, or for a value that the constructor refuses.
  void set_max_norm(float max_norm) {
    auto const op = who("sparse_optimizer::set_max_norm");
    expect_next(op, part::check);
    auto changed = options_;
    changed.max_norm = max_norm;
    options_ = checked(*comm_, layout_, changed);
    most_own_norm_ = detail::own_norm_bound(layout_, options_);
  }
  //! Gives each parameter group betas, an epsilon and a bias correction of its own: Rule::update
  //! gets scalars[g] for group g, with u scaled to that beta1. They are in the context's memory,
  //! must outlive the steps, and are yours to correct() before each update and to save. Scores and
  //! `observe` keep the options' scalars. Throws argument_error unless there is one per group, or
  //! with legacy_recipe or spans that have scales.
  void use_group_scalars(std::span<rule_scalars const> scalars) {
    auto const op = who("sparse_optimizer::use_group_scalars");
    detail::expect_equal(op, "the number of scalars", std::ssize(scalars),
                         layout_.parameter_groups(), "give one per parameter group of the layout");
    detail::expect(!layout_.has_scales() && !options_.legacy_recipe, op,
                   "this does not work with lr_scale, decay_scale or legacy_recipe");
    group_scalars_ = scalars.data();
  }

  //! The layout of weights and gradient that it was made with.
  [[nodiscard]] layout const& parameters() const noexcept { return layout_; }
  [[nodiscard]] int rank() const noexcept { return comm_->rank(); }
  //! Calls of step(), skipped ones too.
  [[nodiscard]] std::int64_t calls() const noexcept { return call_; }

  //! Whether every step from now on sends equally many values. Then, after synchronizing, steps can
  //! be captured into CUDA graphs: slots() of them in a row, graph[slot()]. To replay, launch
  //! graph[slot()] and call replayed(). Their learning rates are what set_arguments() enqueued
  //! last. After steps without a graph, synchronize() before the next replay.
  [[nodiscard]] bool settled() const noexcept { return started_ && schedule_.settled(call_); }
  [[nodiscard]] std::int64_t slots() const noexcept {
    return lagged_mask_allgather<C>::slots(options_.lag);
  }
  [[nodiscard]] std::int64_t slot() const {
    detail::expect(settled() && !masks_.in_flight(), who("sparse_optimizer::slot"),
                   "no graph fits: take steps until settled() is true, then synchronize()");
    return call_ % slots();
  }
  void replayed() noexcept { report_.step = call_++; }
  //! Waits for the masks' all-gathers, which a step leaves running. Call it after a step and before
  //! using another communicator, so that all ranks run their collectives in one order. On CUDA it
  //! orders ctx.stream, which must be the stream of the steps, after them and does not block the
  //! host. Takes no scratch memory and changes no result. Throws peer_error as step() does.
  void wait_for_masks(context_type const& ctx) {
    auto const next = std::exchange(next_, part::none);  // stays so if a mask is lost
    masks_.wait_for_transfers(ctx);
    next_ = next;
  }
  //! Waits until everything that was enqueued is done; an error at the communicator's deadline.
  //! Takes the scratch memory of a step.
  void synchronize(context_type const& ctx) {
    auto const op = who("sparse_optimizer");
    if (next_ != part::update && masks_.in_flight()) {  // else messages are in the scratch memory
      detail::expect_scratch(op, ctx.scratch.size(), scratch_bytes_);
      auto const next = std::exchange(next_, part::none);  // for good if a mask is lost
      masks_.wait_all(ctx);
      next_ = next;
    }
    runtime::synchronize(op, ctx, *comm_);
  }
  //! The last step's report, with what only the context's memory knows. On a stream it
  //! synchronizes.
  [[nodiscard]] step_report report(context_type const& ctx) {
    auto result = report_;
    fill(result, state(ctx));
    return result;
  }
  //! This rank's unsent part of every parameter, n elements in the context's memory.
  [[nodiscard]] std::span<float const> residual() const noexcept { return residual_; }
  //! Of this rank's shard, in the context's memory.
  [[nodiscard]] std::span<float const> first_moment() const noexcept { return m_; }
  [[nodiscard]] std::span<float const> second_moment() const noexcept { return v_; }
  //! The owner's master weights minus the model's. Empty for a float32 wire without master_weights.
  [[nodiscard]] std::span<float const> weight_residual() const noexcept { return rest_; }
  //! Steps since each coordinate was last sent, at most 65535. Without bounded staleness, an age
  //! of 32 or more grows only in steps where this rank's gradient is not zero.
  [[nodiscard]] std::span<std::uint16_t const> ages() const noexcept { return age_; }

  //! Writes this rank's whole state, masks in flight included (it waits for them). Call it on
  //! every rank after the same step. Throws checkpoint_error when `out` fails.
  void save(context_type const& ctx, std::ostream& out) {
    auto const op = who("sparse_optimizer::save");
    expect_ready(op, ctx);
    next_ = part::none;
    masks_.wait_all(ctx);
    next_ = part::check;
    auto const now = state(ctx);
    detail::save_checkpoint(op, out, file_header(now.steps, now.skipped_steps), layout_, parts());
  }

  //! Restores it bit for bit, or throws checkpoint_error and leaves the state as it is. The file
  //! must be of the same rank and shards, rule and lag, and of tensors of the same names and
  //! lengths in the same order; densities, policies, wires and scalars may have changed. What is
  //! frozen by now leaves the masks that were under way. The weights are yours to restore. Every
  //! rank must load; the next step makes sure that all continue alike. Asks nothing of the
  //! communicator, so it works after a failure.
  void load(context_type const& ctx, std::istream& in) {
    auto state = read(ctx, in);
    restore(state);
  }

  //! Restores the files of all ranks of a run that had another number of them or other shards,
  //! in rank order. Moments, ages and masks keep their bits. The unsent parts keep their
  //! mean over the ranks, to rounding: rank p takes those of the old ranks p, p + P, p + 2P, ...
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
    friend class checkpoint_directory;
    explicit loaded_state(detail::checkpoint_loader&& loader) : loader_(std::move(loader)) {}
    detail::checkpoint_loader loader_;
  };
  [[nodiscard]] loaded_state read(context_type const& ctx, std::istream& in) {
    auto state = start_load(ctx);
    state.loader_.add_own(in);
    return state;
  }
  [[nodiscard]] loaded_state read(context_type const& ctx, std::span<std::istream* const> files) {
    auto state = start_load(ctx);
    state.loader_.add_all(files);
    return state;
  }
  void restore(loaded_state& state) {
    auto const op = who("sparse_optimizer::load");
    next_ = part::none;  // until all of it is here
    auto const& header = state.loader_.commit();
    restart(op, header);
    for (auto call = call_; call < call_ + options_.lag; ++call) {
      auto const words = at(layout_.mask_words());
      auto const mask = state.loader_.masks().subspan(at(call % slots()) * words, words);
      schedule_.add_loaded(mask);
      auto const own = masks_.local(call);  // the next masks leave these out
      runtime::copy(op, own.data(), mask.data() + at(rank()) * own.size(), own.size_bytes());
    }
    masks_hash_ = state.loader_.masks_hash();
    next_ = part::check;
  }

 protected:
  void send_everything() noexcept { schedule_.send_everything(); }  // for dense_optimizer

 private:
  friend class checkpoint_directory;
  template <update_rule, communicator>
  friend class hierarchical_optimizer;
  friend class detail::legacy_members<sparse_optimizer, context_type>;
  using runtime = detail::runtime<context_type>;
  using phase = detail::phase<context_type>;
  //! Of a step; none while one runs, and after it has failed.
  enum class part : std::uint8_t { check, reduce, update, none };
  //! Of the small all-gathers, the first is the largest.
  static constexpr std::int64_t start_doubles = sizeof(detail::start_record) / sizeof(double);

  sparse_optimizer(C& comm, layout&& layout, sparse_optimizer_options const& options, arena memory,
                   arena offloaded, Statistic&& statistic)
      : comm_(&comm),
        layout_(std::move(layout)),
        options_(checked(comm, layout_, options)),
        statistic_(std::move(statistic)),
        residual_((options_.offload_residual ? offloaded : memory).take<float>(layout_.size())),
        m_(memory.take<float>(shard_size())),
        v_(memory.take<float>(Rule::keeps_second_moment ? shard_size() : 0)),
        rest_(memory.take<float>(keeps_weights(options_) ? shard_size() : 0)),
        age_(memory.take<std::uint16_t>(shard_size())),
        mask_storage_(memory.take<mask_word>(
            lagged_mask_allgather<C>::compact_storage_words(layout_, options_.lag))),
        masks_(layout_, comm.rank(), options_.lag, mask_storage_),
        trained_(memory.take<mask_word>(layout_.trained_words())),
        hints_(memory.take<topk_hint>(std::ssize(layout_.groups(comm.rank())))),
        groups_(memory.take<group_arguments>(layout_.parameter_groups())),
        scaled_(who("sparse_optimizer"), layout_, comm.rank(), memory),
        history_(layout_, options_, memory),
        sums_(memory.take<double>(start_doubles * layout_.shards())),
        state_(memory.take<detail::step_state>(1).data()),
        messages_(layout_, comm.rank(), runtime::pads_all_gather),
        group_arguments_(groups_.size(), {.weight_decay = options_.weight_decay}),
        counts_(static_cast<std::size_t>(comm.size()), sizeof(double)),
        plan_(layout_.plan(1)),
        next_plan_(plan_) {
    auto const op = who("sparse_optimizer");
    detail::expect(!options_.register_memory || detail::registration<C>::contains(comm, state_), op,
                   "register_memory needs make_optimizer; register memory of your own with "
                   "ncclCommRegister");
    masks_.assume_exact_counts();
    for (auto const& section : parts()) runtime::clear(op, section.bytes);
    runtime::clear(op, std::as_writable_bytes(mask_storage_));  // this rank's own masks too
    auto const trained = detail::trained_mask(layout_);
    runtime::copy(op, trained_.data(), trained.data(), trained_.size_bytes());
    runtime::copy(op, groups_.data(), group_arguments_.data(), groups_.size_bytes());
    restart(op, {});
  }

  static sparse_optimizer_options checked(C const& comm, layout const& layout,
                                          sparse_optimizer_options const& given) {
    detail::caller const op{"sparse_optimizer", comm.rank(), comm.size()};
    detail::expect_equal(op, "the communicator's size", comm.size(), layout.shards(),
                         "a layout has one shard per rank");
    auto const options = detail::resolved<Rule, Wire>(op, given);
    detail::expect_valid(op, layout, options);
    detail::expect_valid_legacy(op, options, std::same_as<context_type, host_context>);
    return options;
  }
  static bool keeps_weights(sparse_optimizer_options const& options) noexcept {
    return options.master_weights || options.format != wire::float32;
  }

  [[nodiscard]] detail::caller who(std::string_view operation) const noexcept {
    return {operation, rank(), comm_->size()};
  }
  template <class I>
  static std::size_t at(I i) noexcept {
    return static_cast<std::size_t>(i);
  }
  [[nodiscard]] std::int64_t shard_size() const noexcept { return layout_.shard_size(rank()); }

  void expect_lengths(detail::caller op, std::size_t weights, std::size_t gradient) const {
    detail::expect_equal(op, "the length of weights", static_cast<std::int64_t>(weights),
                         layout_.size());
    detail::expect_equal(op, "the length of gradient", static_cast<std::int64_t>(gradient),
                         layout_.size());
  }
  void expect_next(detail::caller op, part p) const {
    detail::expect(next_ != part::none, op,
                   "an earlier step failed half-way; go on from a saved state");
    detail::expect(next_ == p, op, "a step is check(), reduce() and update(), in this order");
  }
  void begin(detail::caller op, part p) {
    expect_next(op, p);
    next_ = part::none;  // until it is done
  }
  void expect_ready(detail::caller op, context_type const& ctx) const {
    detail::expect_scratch(op, ctx.scratch.size(), scratch_bytes_);
    detail::scratch_lease::expect_free(op, ctx.scratch);
    expect_next(op, part::check);
    detail::expect(!runtime::is_capturing(op, ctx) || (settled() && !masks_.in_flight()), op,
                   "a captured step needs steps before it until settled() is true, and then "
                   "synchronize()");
  }

  // The parts of a step. Each returns the sum over the ranks that is still to be taken, so that
  // step() can take it in the first kernel of the next part.
  template <class Weight, class Gradient>
  detail::add_values check_part(context_type const& ctx, std::span<Weight> weights,
                                std::span<Gradient> gradient) {
    static_assert(detail::is_real<std::remove_const_t<Gradient>>,
                  "gradients are float, float16 or bfloat16");
    auto const op = who("sparse_optimizer::step");
    expect_lengths(op, weights.size(), gradient.size());
    expect_ready(op, ctx);
    if (options_.check_agreement) this->check_agreement(op, ctx, std::as_bytes(weights));
    if (!started_) expect_same_start(ctx, op, std::as_bytes(weights));
    begin(op, part::check);
    if (std::exchange(whole_master_weights_, false)) {
      detail::subtract_model_weights<context_type>(op, rest_,
                                                   weights.data() + layout_.begin(rank()));
    }
    report_ = {};
    report_.step = call_;
    phase const timed("scape::check", report_.milliseconds.check);
    detail::add_values nonfinite = {};
    if (options_.skip_nonfinite || most_own_norm_ != 0) {
      bool const together = detail::clips_mean_square(options_);
      own_norm(op, ctx, layout_, trained_.data(), gradient.data(), state_,
               detail::bound_gradient{together ? nullptr : state_, own_sum(), most_own_norm_});
      if (together || options_.skip_nonfinite) nonfinite = gather_sums(ctx, &state_->nonfinite);
      if (together) {
        detail::clip_mean_square const clip{state_, own_sum(), most_own_norm_, comm_->size(),
                                            options_.skip_nonfinite};
        runtime::run(op, ctx, in_order(std::exchange(nonfinite, {}), clip));
      }
    }
    next_ = part::reduce;
    return nonfinite;
  }
  template <class Gradient>
  detail::add_values reduce_part(context_type const& ctx, std::span<Gradient> gradient,
                                 detail::add_values const& nonfinite) {
    auto const op = who("sparse_optimizer::reduce");
    detail::expect_equal(op, "the length of gradient", std::ssize(gradient), layout_.size());
    begin(op, part::reduce);
    auto& ms = report_.milliseconds;
    {
      phase const timed("scape::mask", ms.mask);
      runtime::run(op, ctx, in_order(nonfinite, detail::begin_step{state_, comm_->size()}));
      history_.push(op, ctx, state_, current_mask(op, ctx, gradient.data()).data());
      if (before_send_ && options_.lag > 0) select(op, ctx, call_ + options_.lag, gradient.data());
      messages_.plan(layout_, plan_, options_.format);
    }
    arena scratch(ctx.scratch, op);
    {
      phase const timed("scape::reduce_scatter", ms.reduce_scatter);
      buffers_ = message_buffers(scratch, messages_, rank());
      auto shards = detail::shards_of(current_plan());
      detail::mask_index<context_type>::build(op, ctx, shards, scratch);
      prefix_ = shards.prefix;
      received_ = detail::fused_reduce_scatter(
          detail::with_scratch(ctx, scratch), *comm_, current_plan(), gradient.data(),
          residual_.data(), detail::grow_older{age_.data(), silence_}, buffers_,
          detail::mask_origin::topk, {detail::exchange_rounds(layout_, options_.chunks), &beside_});
    }
    phase const timed("scape::sum", ms.rebuild);
    bool const clips = options_.max_norm > 0;
    reduced_ = sum_and_measure(op, ctx, current_plan(), received_, age_.data(),
                               clips ? own_sum() : nullptr, scratch);
    scratch_ = scratch.rest();
    auto const norm = clips ? gather_sums(inner(ctx), &state_->squared_norm) : detail::add_values{};
    next_ = part::update;
    return norm;
  }
  template <class Weight, class Gradient, class Then>
  step_report const& update_part(context_type const& ctx, std::span<Weight> weights,
                                 std::span<Gradient> gradient, detail::add_values const& norm,
                                 Then const& after_weights) {
    static_assert(detail::is_real<Weight>, "weights are float, float16 or bfloat16, not const");
    auto const op = who("sparse_optimizer::update");
    expect_lengths(op, weights.size(), gradient.size());
    begin(op, part::update);
    auto& ms = report_.milliseconds;
    // Counting the step early saves a launch, but a statistic must see the old count.
    bool const counts_last =
        std::same_as<context_type, host_context> || detail::uses_statistic<Statistic>(options_);
    {
      phase const timed("scape::rebuild", ms.rebuild);
      auto const clip = in_order(norm, detail::clip{state_, options_.max_norm});
      counts_last ? runtime::run(op, ctx, clip)
                  : runtime::run(op, ctx, in_order(clip, detail::end_step{state_}));
      rebuild(op, ctx, weights.data() + layout_.begin(rank()),
              gradient.data() + layout_.begin(rank()));
    }
    {
      phase const timed("scape::all_gather", ms.all_gather);
      detail::fused_all_gather(inner(ctx), *comm_, current_plan(), buffers_, weights.data());
      after_weights();
    }
    bool const capturing = runtime::is_capturing(op, ctx);
    {
      phase const timed("scape::select", ms.select);
      if (options_.lag > 0) {
        if (!before_send_)
          select<std::remove_const_t<Gradient>>(op, ctx, call_ + options_.lag, nullptr);
        masks_.start(ctx, *comm_, call_ + options_.lag, next_plan_);
      }
      if (capturing) masks_.wait_all(ctx);  // a capture must join every stream that it forks
      if (counts_last) runtime::run(op, ctx, detail::end_step{state_});
    }
    detail::report_traffic(report_, options_, layout_, rank(), plan_, messages_,
                           masks_.received_bytes());
    if constexpr (std::same_as<context_type, host_context>) fill(report_, *state_);
    ++call_;
    if (capturing && ++captured_ == slots()) call_ -= std::exchange(captured_, 0);  // none has run
    next_ = part::check;
    started_ = true;
    return report_;
  }
  //! The pointers start at this rank's shard.
  template <class Weight, class Gradient>
  void rebuild(detail::caller op, context_type const& ctx, Weight* weights,
               Gradient const* gradient) {
    detail::with_rule<Rule>(options_.legacy_recipe, [&](auto chosen) {
      detail::fused_rebuild<typename decltype(chosen)::type>(
          inner(ctx), current_plan(), received_, scaled_.apply(op, ctx, groups_.data()),
          {m_.data(), v_.data(), age_.data(), rest_.empty() ? nullptr : rest_.data()}, gradient,
          weights, buffers_.returned.data(), detail::mask_origin::topk, group_scalars_);
    });
    if (options_.unmasked == unmasked_moment::decay) {
      runtime::for_each_index(op, ctx, shard_size(),
                              detail::decay_unsent_moment{state_, age_.data(), m_.data()});
    }
  }

  //! State of a run that has come so far.
  void restart(detail::caller op, detail::checkpoint_header const& header) {
    auto fresh = detail::initial_state(options_);
    fresh.divisor = divisor_;
    fresh.steps = header.step;
    fresh.skipped_steps = header.skipped;
    runtime::copy(op, state_, &fresh, sizeof(fresh));
    std::vector<topk_hint> const none(hints_.size());
    runtime::copy(op, hints_.data(), none.data(), hints_.size_bytes());
    call_ = header.step + header.skipped;
    schedule_.resume(call_);
    history_.clear(op);
    masks_hash_ = 0;
    whole_master_weights_ = header.whole_master_weights;
    started_ = false;
  }
  [[nodiscard]] detail::step_state state(context_type const& ctx) {
    auto const op = who("sparse_optimizer");
    // In c2d1980 the observers also waited for the masks, so a capture could follow them.
    if (options_.legacy_recipe && ctx.scratch.size() >= scratch_bytes_) synchronize(ctx);
    runtime::synchronize(op, ctx, *comm_);
    detail::step_state result;
    runtime::copy(op, &result, state_, sizeof(result));
    return result;
  }
  void fill(step_report& report, detail::step_state const& state) const {
    detail::report_state(report, options_, state);
    if (options_.statistics) history_.measure(who("sparse_optimizer::report"), residual_, report);
  }

  //! This rank's place in the small all-gather.
  [[nodiscard]] double* own_sum() const noexcept { return sums_.data() + rank(); }
  //! All-gathers own_sum(). The result, once it is run, writes their total to `sum`.
  [[nodiscard]] detail::add_values gather_sums(context_type const& ctx, double* sum) {
    if (comm_->size() > 1) {
      auto const all = sums_.first(at(comm_->size()));
      comm_
          ->all_gather(ctx, std::as_bytes(std::span(own_sum(), 1)), std::as_writable_bytes(all),
                       counts_)
          .wait(ctx);
    }
    return {sums_.data(), comm_->size(), sum};
  }
  void add_now(context_type const& ctx, detail::add_values const& add) {
    if (add.sum == nullptr) return;
    auto const next = std::exchange(next_, part::none);  // stays so if the launch fails
    runtime::run(who("sparse_optimizer"), ctx, add);
    next_ = next;
  }

  //! The context with the scratch memory that the messages leave.
  [[nodiscard]] context_type inner(context_type const& ctx) const {
    auto result = ctx;
    result.scratch = scratch_;
    return result;
  }
  [[nodiscard]] step_plan current_plan() const noexcept {
    return {scaled_.parameters(),
            messages_,
            options_.format,
            rank(),
            masks_.global(call_).data(),
            trained_.data(),
            scaled_.ranges(),
            state_,
            &state_->skipped,
            &state_->coefficient,
            prefix_,
            reduced_};
  }

  //! The mask of this step, complete, with plan_ to match.
  template <class Gradient>
  std::span<mask_word const> current_mask(detail::caller op, context_type const& ctx,
                                          Gradient const* gradient) {
    bool const early = call_ < options_.lag && options_.first == first_mask::statistic;
    if (options_.lag == 0 || early) {
      select(op, ctx, call_, gradient);
      masks_.start(ctx, *comm_, call_, next_plan_);
    }
    if (early) report_.bytes.mask = masks_.received_bytes();
    schedule_.plan(call_, plan_);
    if (call_ >= options_.lag || early) return masks_.wait(ctx, call_);
    auto const all = detail::trained_mask(layout_);
    auto const mask = masks_.global(call_);
    runtime::synchronize(op, ctx, *comm_);  // with a deadline, which the copy has not
    runtime::enqueue_copy(op, ctx, mask.data(), all.data(), mask.size_bytes());
    runtime::finish(op, ctx);
    return mask;
  }

  //! Selects this rank's bits of a later step's mask.
  template <class Gradient>
  void select(detail::caller op, context_type const& ctx, std::int64_t call,
              Gradient const* gradient) {
    schedule_.plan(call, next_plan_);
    arena scratch(ctx.scratch, op);
    auto inner = ctx;
    topk_options topk{.hints = hints_, .nan = options_.nan};
    if (options_.lag > 1) {  // not what the masks under way have
      auto const pending = scratch.take<mask_word>(layout_.words_per_shard());
      for (auto s = call_ + 1; s < call_ + options_.lag; ++s) {
        runtime::for_each_index(
            op, ctx, std::ssize(pending),
            detail::add_bits{masks_.local(s).data(), pending.data(), s == call_ + 1});
      }
      topk.exclude = pending;
    }
    inner.scratch = scratch.rest();
    auto const first = layout_.begin(rank());
    detail::shard_view<Gradient> const shard{state_,
                                             m_.data(),
                                             age_.data(),
                                             residual_.data() + first,
                                             gradient == nullptr ? nullptr : gradient + first,
                                             first,
                                             call - call_};
    detail::with_score<Rule, context_type>(options_, statistic_, shard, [&](auto const& score) {
      partitioned_topk_mask(inner, layout_, next_plan_, rank(), score, masks_.local(call), topk);
    });
  }

  [[nodiscard]] detail::checkpoint_header file_header(std::int64_t steps,
                                                      std::int64_t skipped) const {
    return {std::string(Rule::name), options_.lag,         steps, skipped,
            options_.beta1,          whole_master_weights_};
  }
  //! The state but for its counters, as a file has it.
  [[nodiscard]] std::vector<detail::checkpoint_section> parts() const {
    using enum detail::spread;
    std::vector<detail::checkpoint_section> result = {{"residual", summed, residual_},
                                                      {"first moment", sharded, m_},
                                                      {"age", sharded, age_},
                                                      {"masks", masks, masks_.masks()}};
    // An empty shard has them too.
    if (Rule::keeps_second_moment) result.emplace_back("second moment", sharded, v_);
    if (keeps_weights(options_))
      result.emplace_back(detail::rest_section, sharded, rest_).required = false;
    for (auto& section : result) section.copy = runtime::copy;
    return result;
  }

  [[nodiscard]] loaded_state start_load(context_type const& ctx) {
    auto const op = who("sparse_optimizer::load");
    detail::expect_scratch(op, ctx.scratch.size(), scratch_bytes_);
    // Within a step the masks take the memory of its messages.
    if (!masks_.drain(ctx, *comm_) || next_ == part::update) next_ = part::none;
    return loaded_state(detail::checkpoint_loader(op, file_header(0, 0), layout_, parts()));
  }

  //! Collective, before the first step and after load().
  void expect_same_start(context_type const& ctx, detail::caller op,
                         std::span<std::byte const> weights) {
    runtime::synchronize(op, ctx, *comm_);
    auto const own =
        detail::start_record_of(op, Rule::name, layout_, options_, group_arguments_, call_,
                                masks_hash_, detail::hash_of<context_type>(op, weights));
    detail::expect_same_start(op, ctx, *comm_, own, std::as_writable_bytes(sums_));
  }

  C* comm_;
  layout layout_;
  sparse_optimizer_options options_;
  Statistic statistic_;
  bool before_send_ = detail::scores_before_send<detail::rule_of<Rule>, Statistic>(options_);
  std::uint16_t silence_ =
      detail::counted_silence(detail::bounds_staleness<Rule, Statistic>(options_));
  detail::density_schedule schedule_{layout_, options_};
  std::span<float> residual_;
  std::span<float> m_, v_;
  std::span<float> rest_;  // see owned_state
  std::span<std::uint16_t> age_;
  std::span<mask_word> mask_storage_;
  lagged_mask_allgather<C> masks_;
  std::span<mask_word> trained_;  // empty if nothing is frozen
  std::span<topk_hint> hints_;
  std::span<group_arguments> groups_;
  rule_scalars const* group_scalars_ = nullptr;
  detail::scaled_groups<context_type> scaled_;
  detail::mask_history<context_type> history_;
  std::span<double> sums_;
  detail::step_state* state_;
  detail::messages messages_;
  typename runtime::beside beside_;
  message_buffers buffers_;  // between reduce() and update() ...
  received_messages received_ = {};
  std::int64_t const* prefix_ = nullptr;
  float const* reduced_ = nullptr;
  std::span<std::byte> scratch_;  // ... and what they leave of the scratch memory
  std::vector<group_arguments> group_arguments_;
  std::vector<std::int64_t> counts_;  // of one double per rank
  send_plan plan_, next_plan_;
  double most_own_norm_ = detail::own_norm_bound(layout_, options_);
  std::size_t scratch_bytes_ = scratch_bytes(layout_, options_);
  float divisor_ = 1;
  std::int64_t call_ = 0;
  std::int64_t captured_ = 0;  // of the calls
  part next_ = part::check;
  bool started_ = false;          // a step was taken since the start or load()
  std::uint64_t masks_hash_ = 0;  // of the masks that were loaded
  detail::checkpoint_runs checkpoint_runs_;
  bool whole_master_weights_ = false;  // in rest_, from load() until the next step
  step_report report_;
};

}  // namespace scape
