// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! All that a framework's binding needs beyond the public headers: a step in more phases, shards
//! from a checkpoint, the hierarchy over its own collectives, and the parts of a resharding and of
//! a regrouping.

#include <cstddef>
#include <cstdint>
#include <functional>
#include <optional>
#include <span>
#include <string_view>
#include <utility>
#include <vector>

#include <scape/detail/base/xxh64.hpp>
#include <scape/detail/checkpoint/loader.hpp>
#include <scape/detail/checkpoint/residual_mean.hpp>
#include <scape/detail/embedding/embedded_node.hpp>
#include <scape/detail/regroup/choice.hpp>
#include <scape/detail/regroup/move.hpp>
#include <scape/optim/sparse_optimizer.hpp>

namespace scape::detail {

enum class delayed_phase : std::uint8_t { send, sum, update };

//! A sparse_optimizer, which -> leads to, and further ways into its step.
template <class Rule, communicator C>
class embedded_optimizer {
  using state_type = optimizer_state<C>;
  using context_type = typename C::context_type;

 public:
  using type = scape::sparse_optimizer<Rule, C>;

  [[nodiscard]] static std::size_t storage_bytes(caller op, layout const& l,
                                                 sparse_optimizer_options const& options,
                                                 state_placement const& within) {
    return state_type::storage_bytes(l, internals::configure<type>(op, options), within);
  }
  embedded_optimizer(C& comm, layout const& l, sparse_optimizer_options const& options,
                     state_placement const& within, std::span<std::byte> storage,
                     std::span<std::byte> residual)
      : optimizer_(internals::make<type>(comm, layout(l), options, storage, residual, within)) {}

  type* operator->() noexcept { return &optimizer_; }
  type const* operator->() const noexcept { return &optimizer_; }

  [[nodiscard]] bool has_buckets() const noexcept { return state().intake != nullptr; }
  //! Where the shards of every bucket begin, and the vector's length.
  [[nodiscard]] std::span<std::int64_t const> boundaries() const noexcept {
    return state().where.boundaries;
  }
  //! The residual's elements have options.residual_format.
  [[nodiscard]] std::byte* residual() const noexcept { return state().arrays.residual.data; }
  //! The density of the last update, without synchronizing.
  [[nodiscard]] double density() const noexcept { return state().report.density; }

  //! step_arguments::flush, for a caller that writes the other arguments itself.
  void flush_next() {
    state().expect_flush_settable(state().who(), true);
    state().set_flush(true);
  }

  //! With buckets: calls f(a by_tensor), which takes whole gradients also if there is a `node`.
  template <class F>
  void with_tensors(context_type const& ctx, embedded_node<context_type>* node, F const& f) {
    auto const op = state().who("sparse_optimizer::add_gradient");
    if (node == nullptr) return f(internals::step_of(optimizer_, op, ctx).tensors());
    f(by_tensor(op, ctx, state(), node->topology()));
  }
  //! Within a step with buckets: keeps gradients that the trainer has dropped out of damping's
  //! next bases. Whatever was observed of these matrices since the last refresh goes with them.
  void forget_observed(context_type const& ctx, index_range elements) {
    auto const& s = state();
    if (s.damping && s.damping->observes(s.slots.calls()))
      s.damping->forget(s.who(), ctx, elements);
  }
  //! See optimizer_state::make_room().
  void use_allocator(extra_allocator allocator) { state().extra.allocator = std::move(allocator); }
  //! See stored_arguments::paused_groups.
  void use_paused_groups(bool const* flags) noexcept { state().arguments.paused_groups = flags; }
  //! sparse_optimizer's members of these names, also with options.delay. For `may_send` see
  //! whole_gradient::check().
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
    step.template deliver<true>(w);
    add_now(state(), ctx, step.check(g, may_send));
  }
  void reduce(context_type const& ctx) { on("sparse_optimizer::reduce", ctx).exchange(); }

  // A delayed step, for a caller with a thread or stream of its own: see delayed_step.

  [[nodiscard]] bool delays() const noexcept { return state().delays(); }
  //! In the context's memory. A caller that sets it before deliver() keeps the weights as they are.
  [[nodiscard]] bool* skipped() const noexcept { return &state().arrays.state->skipped; }
  template <class Weights>
  bool deliver(context_type const& ctx, Weights const& weights) {
    auto const step = on("sparse_optimizer::deliver", ctx);
    auto const w = state().tables.weights(step.op, ctx, weights);
    step.finish_pieces(w);
    return step.template deliver<true>(w);
  }
  //! Whether deliver() has yet to exchange the pieces of a flush.
  [[nodiscard]] bool awaits_pieces() const noexcept { return state().awaits_pieces(); }
  //! Returns delay_state::has_copies.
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

  //! With buckets, the two parts of update(). select() does nothing unless it is due.
  template <class Weights>
  void update_weights(context_type const& ctx, Weights const& weights) {
    auto const step = on("sparse_optimizer::update", ctx);
    step.update(state().tables.weights(step.op, ctx, weights));
  }
  void select(context_type const& ctx) { on("sparse_optimizer::update", ctx).select(false); }

  // For a caller that regroups several optimizers together: see detail/regroup/.

  [[nodiscard]] bool has_failed() const noexcept { return state().has_failed(); }
  void interrupt() noexcept { state().order.fail(); }
  [[nodiscard]] progress halt(context_type const& ctx) {
    return detail::halt(state().who("regroup"), state(), ctx);
  }
  //! move_state() from `last`, which is halted, to `next`. One may be null. Without
  //! `own`, its progress, `last` gives nothing. `weights` is a table.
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

  //! A loader for a source of the caller's. Nothing changes until restore().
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
