// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Everything that a framework's binding needs beyond the public headers: the individual phases of
//! a step, a checkpoint loader, hierarchical sync over the framework's own collectives, the
//! building blocks of resharding and regrouping, and the rules for links, channels, a warm-up's
//! memory and the checkpoints to keep.

#include <array>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <optional>
#include <span>
#include <string_view>
#include <utility>
#include <vector>

#include <scape/detail/base/huge_pages.hpp>
#include <scape/detail/base/xxh64.hpp>
#include <scape/detail/checkpoint/loader.hpp>
#include <scape/detail/checkpoint/residual_mean.hpp>
#include <scape/detail/checkpoint/retention.hpp>
#include <scape/detail/comm/channel_count.hpp>
#include <scape/detail/comm/link/addresses.hpp>
#include <scape/detail/comm/link/tcp.hpp>
#include <scape/detail/comm/link/trial.hpp>
#include <scape/detail/embedding/embedded_node.hpp>
#include <scape/detail/optimizer/density_control.hpp>
#include <scape/detail/optimizer/division.hpp>
#include <scape/detail/optimizer/warm_up_sizes.hpp>
#include <scape/detail/regroup/choice.hpp>
#include <scape/detail/regroup/move.hpp>
#include <scape/optim/sparse_optimizer.hpp>

namespace scape::detail {

enum class delayed_phase : std::uint8_t { send, sum, update };

//! Wraps a sparse_optimizer, and exposes the phases of its step to a framework's binding.
//! operator-> gives access to the optimizer's public interface. The binding itself must detect
//! ranks that drift apart.
template <class Rule, communicator C>
class embedded_optimizer {
  using state_type = optimizer_state<C>;
  using context_type = typename C::context_type;

 public:
  using type = scape::sparse_optimizer<Rule, C>;

  [[nodiscard]] static std::size_t storage_bytes(caller op, layout const& l,
                                                 sparse_optimizer_options const& options,
                                                 state_placement const& within) {
    return state_type::storage_bytes(
        l, config_of<Rule>(op, within.model ? *within.model : l, options), within);
  }
  embedded_optimizer(C& comm, layout const& l, sparse_optimizer_options const& options,
                     state_placement const& within, std::span<std::byte> storage,
                     std::span<std::byte> residual)
      : optimizer_(internals::make<type>(comm, layout(l), options, storage, residual, within)) {
    state().bind({.audits = false, .adds_on_worker = true});
  }

  type* operator->() noexcept { return &optimizer_; }
  type const* operator->() const noexcept { return &optimizer_; }

  //! The pinned memory that a step's messages take if the caller sends them through the host.
  [[nodiscard]] std::size_t pinned_bytes() const {
    return detail::pinned_bytes<C>(state(), state().config);
  }
  [[nodiscard]] bool has_buckets() const noexcept { return state().intake != nullptr; }
  //! Returns the start offsets of all shards of all buckets, followed by the vector's length.
  [[nodiscard]] std::span<std::int64_t const> boundaries() const noexcept {
    return state().where.boundaries;
  }
  //! Returns the error-feedback residual, whose element type is options.residual_format.
  [[nodiscard]] std::byte* residual() const noexcept { return state().arrays.residual.data; }
  //! The density of the last update, without synchronizing.
  [[nodiscard]] double density() const noexcept { return state().report.density; }

  //! Starts the clock of a step or of deliver(). Call it before anything waits for other ranks. A
  //! delayed step may still be running.
  void arrive(context_type const& ctx) { state().arrive(state().who(), ctx); }
  //! Counts the time since arrive() as a wait, because the caller has run collectives of its own.
  void note_meeting(context_type const& ctx) {
    auto& s = state();
    state_type::runtime::run(s.who(), ctx, detail::note_meeting{&s.trainer_state()->clock});
  }

  //! Writes the link_times of the step before the running one, as two doubles in the context's
  //! memory. Call it once the running step knows whether it is skipped, and before its update.
  void write_link_times(context_type const& ctx, double* to) {
    auto const& s = state();
    state_type::runtime::run(
        s.who(), ctx, detail::write_link_times{s.time.gathered, s.ranks(), s.time.stride, to});
  }
  //! With state_placement::is_given_densities: sets the density of step number `call`, before the
  //! step before it updates its shard or is handed over.
  void choose_density(std::int64_t call, double density) noexcept {
    state().chosen.choose(call, density);
  }
  //! See step_times. It waits as report() does.
  [[nodiscard]] bool is_link_bound(context_type const& ctx) {
    return state().observe_delivered(ctx).clock.shown.is_link_bound;
  }

  //! Makes the next step a flush, which sends every coordinate. This replaces step_arguments::flush
  //! for a caller that writes the other arguments directly to memory.
  void flush_next() {
    state().expect_flush_settable(state().who(), /*wanted=*/true);
    state().set_flush(/*wanted=*/true);
  }

  //! Replaces step_arguments::shares. `spare` is null, or spare_bytes() zeroed bytes that outlive
  //! the optimizer. Call it while the step has no gradients.
  void set_shares(context_type const& ctx, std::span<double const> shares, std::byte* spare) {
    auto& s = state();
    expect_valid(s.who(), s.layout, step_arguments{.shares = shares});
    if (spare != nullptr && s.damping) s.damping->use_spare(spare);
    s.set_shares(s.who(), ctx, shares);
  }
  //! Returns the size of the memory that a rank needs to stand in for ranks with small shares.
  [[nodiscard]] std::size_t spare_bytes() const noexcept {
    return state().damping ? state().damping->spare_bytes() : 0;
  }

  //! Calls f with the by_tensor object that adds gradients. That object takes the gradients of
  //! whole tensors, also in a hierarchy. `node` is null in a flat job. Needs options.buckets.
  template <class F>
  void with_tensors(context_type const& ctx, embedded_node<context_type>* node, F const& f) {
    auto const op = state().who("sparse_optimizer::add_gradient");
    if (node == nullptr) return f(internals::step_of(optimizer_, op, ctx).tensors());
    f(by_tensor(op, ctx, state(), node->topology()));
  }
  //! Restarts the boosts of the matrices in `elements`. All ranks call it, between steps.
  void restart_boosts(context_type const& ctx, index_range elements) {
    if (auto const& s = state(); s.damping) s.damping->restart_boosts(s.who(), ctx, elements);
  }
  //! See damper::boost_memory(). Both parts are empty without damping.
  [[nodiscard]] std::array<std::span<std::byte>, 2> boost_memory() {
    auto const& s = state();
    return s.damping ? s.damping->boost_memory() : std::array<std::span<std::byte>, 2>{};
  }
  //! Adopts what the caller has written to boost_memory(). Call it between steps. It blocks.
  void reload_boosts(context_type const& ctx) {
    auto& s = state();
    if (!s.damping) return;
    s.join(ctx);
    s.wait_for_bases(ctx);
    s.finish(ctx);
    std::vector<std::byte> copy(s.damping->state().size());
    state_type::runtime::copy(s.who(), copy.data(), s.damping->state().data(), copy.size());
    s.damping->restore(s.who(), std::move(copy));
  }
  //! Sets the allocator for steps whose messages exceed the optimizer's memory, such as a flush.
  void use_allocator(extra_allocator allocator) { state().extra.allocator = std::move(allocator); }
  //! Sets the per-group flags, in the context's memory, that pause the decay of damped matrices.
  void use_paused_groups(bool const* flags) noexcept { state().arguments.paused_groups = flags; }
  //! This function, check() and reduce() match sparse_optimizer's members of the same names, but do
  //! not refuse options.delay. whole_gradient::check() explains `may_send`.
  void use_group_scalars(std::span<rule_scalars const> scalars) {
    state().arguments.group_scalars = scalars.data();
  }
  template <class Weights, class Gradient>
  void check(context_type const& ctx, Weights const& weights, Gradient const& gradient,
             bool may_send) {
    auto const step = on("sparse_optimizer::check", ctx);
    auto const w = state().tables.weights(step.op, ctx, weights);
    auto const g = state().tables.gradient(step.op, ctx, gradient);
    step.begin(w, g);
    step.deliver(w);
    add_now(state(), ctx, step.check(g, may_send));
  }
  void reduce(context_type const& ctx) { on("sparse_optimizer::reduce", ctx).exchange(); }

  // The following functions let a caller run a delayed_step on its own thread or stream.

  [[nodiscard]] bool delays() const noexcept { return state().delays(); }
  //! Returns the step's skip flag, which is in the context's memory. If the caller sets it before
  //! deliver(), the pending weight update is not applied.
  [[nodiscard]] bool* skipped() const noexcept { return &state().arrays.state->skipped; }
  template <class Weights>
  bool deliver(context_type const& ctx, Weights const& weights) {
    auto const step = on("sparse_optimizer::deliver", ctx);
    auto const w = state().tables.weights(step.op, ctx, weights);
    step.finish_pieces(w);
    return step.deliver(w);
  }
  //! Whether deliver() still has to send a flush bucket by bucket, which makes that call
  //! collective.
  [[nodiscard]] bool awaits_pieces() const noexcept { return state().awaits_pieces(); }
  //! Ends the trainer's part of a delayed step, and keeps the remaining phases for run_delayed().
  //! Returns false if the step could not copy its inputs. The caller must then change no weight and
  //! add no gradient until those phases have run.
  template <class Weights, class Gradient>
  bool hand_over(context_type const& ctx, Weights const& weights, Gradient const& gradient) {
    auto const step = on("sparse_optimizer::step", ctx);
    auto const w = state().tables.weights(step.op, ctx, weights);
    if (has_buckets()) {
      keep_for_later(step.hand_over(w));
    } else {
      keep_for_later(step.hand_over(w, state().tables.gradient(step.op, ctx, gradient), {}));
    }
    return state().delay->has_copies;
  }
  void run_delayed(context_type const& ctx, delayed_phase phase) { delayed_(ctx, phase); }

  //! With buckets, update_weights() and then select() do the work of sparse_optimizer::update().
  //! select() does nothing unless the step's top-k is still outstanding.
  template <class Weights>
  void update_weights(context_type const& ctx, Weights const& weights) {
    auto const step = on("sparse_optimizer::update", ctx);
    step.update(state().tables.weights(step.op, ctx, weights));
  }
  void select(context_type const& ctx) {
    on("sparse_optimizer::update", ctx).select(/*beside=*/false);
  }

  // The following functions let a caller regroup several optimizers together: see detail/regroup/.

  [[nodiscard]] bool has_failed() const noexcept { return state().has_failed(); }
  void interrupt() noexcept { state().order.fail(); }
  [[nodiscard]] progress halt(context_type const& ctx) {
    return detail::halt(state().who("regroup"), state(), ctx);
  }
  //! Moves the state from the old optimizer `last`, on which halt() was called, to the new
  //! optimizer `next`: see move_state(). One of the two may be null. `own` holds the step counts of
  //! `last`; if it is empty, `last` contributes no state. `weights` is a table of tensors.
  template <class Weights>
  static moved_state move(context_type const& ctx, C& comm, embedded_optimizer* next,
                          embedded_optimizer* last, std::optional<progress> own, progress reached,
                          Weights const& weights) {
    caller const op{"regroup", comm.rank(), comm.size()};
    move_ends<C> ends;
    std::optional<held_state> given;
    if (next != nullptr) expect_new(op, *(ends.next = &next->state()));
    if (last != nullptr && own) {
      ends.given =
          &given.emplace(interrupted_state(op, *(ends.last = &last->state()), *own)).view();
    }
    auto const all = (next != nullptr ? next : last)->state().tables.weights(op, ctx, weights);
    return move_state(op, ctx, comm, ends, {runs_of(all), std::ssize(all)}, reached);
  }

  //! Returns a loader that the caller fills with a saved state. The optimizer adopts that state
  //! only in restore().
  [[nodiscard]] checkpoint_loader loader(context_type const& ctx) {
    return loader_of(state(), ctx);
  }
  void restore(checkpoint_loader& loaded) { restore_state(state(), loaded); }

 private:
  [[nodiscard]] state_type& state() noexcept { return internals::of(optimizer_); }
  [[nodiscard]] state_type const& state() const noexcept { return internals::of(optimizer_); }
  [[nodiscard]] auto on(std::string_view operation, context_type const& ctx) {
    return internals::step_of(optimizer_, state().who(operation), ctx);
  }
  void keep_for_later(auto const& rest) {
    delayed_ = [rest](context_type const& work, delayed_phase phase) {
      auto const step = rest.on(work);
      switch (phase) {
        case delayed_phase::send:
          return step.send();
        case delayed_phase::sum:
          return state_type::runtime::run(step.op, work, step.sum());
        case delayed_phase::update:
          return step.finish({});
      }
    };
  }

  type optimizer_;
  std::function<void(context_type const&, delayed_phase)> delayed_;
};

}  // namespace scape::detail
