// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! sparse_optimizer with the template parameters and members of earlier releases.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <concepts>
#include <cstddef>
#include <cstdint>
#include <span>
#include <type_traits>
#include <utility>

#include <scape/compat/legacy_step.hpp>
#include <scape/moment_state.hpp>
#include <scape/optim/sparse_optimizer.hpp>
#include <scape/single_buffer_moment_rebuild.hpp>
#include <scape/sparse_all_gather.hpp>

namespace scape {

namespace detail {

//! A parameter from which T is not deduced.
template <class T>
using named_span = std::span<std::type_identity_t<T>>;

}  // namespace detail

//! optim/sparse_optimizer.hpp documents its current members.
//!
//! @tparam Wire       float, bfloat16 or float16, in place of options.format; implies legacy_recipe
//! @tparam Statistic  a coordinate_statistic, in place of the rule's score
template <optimizer_rule Rule, communicator C, class Wire = wire_of_options,
          statistic_choice Statistic = statistic_of_options>
class sparse_optimizer
    : public detail::current::sparse_optimizer<
          Rule, C, detail::legacy_policy<Rule, typename C::context_type, Wire, Statistic>> {
  using policy = detail::legacy_policy<Rule, typename C::context_type, Wire, Statistic>;
  using base = detail::current::sparse_optimizer<Rule, C, policy>;
  static constexpr bool on_host = detail::optimizer_state<C>::on_host;

 public:
  using context_type = typename C::context_type;

  [[nodiscard]] static std::size_t storage_bytes(layout const& layout,
                                                 sparse_optimizer_options const& options) {
    auto const config = policy::configure("sparse_optimizer::storage_bytes", options);
    workspace_size master;
    master.add<float>(copies_master(config.options) ? layout.max_shard_size() : 0);
    return detail::saturated_sum(base::storage_bytes(layout, options), master.bytes());
  }

  sparse_optimizer(C& comm, layout layout, sparse_optimizer_options const& options,
                   context_span<C, std::byte> storage, context_span<C, std::byte> residual = {},
                   Statistic statistic = {})
      : sparse_optimizer(policy{std::move(statistic)}, comm, std::move(layout), options, storage,
                         residual, {}) {}
  template <std::same_as<Statistic> S>
  sparse_optimizer(C& comm, layout layout, sparse_optimizer_options const& options,
                   context_span<C, std::byte> storage, S statistic)
      : sparse_optimizer(comm, std::move(layout), options, storage, {}, std::move(statistic)) {}

  // The spellings with element types as explicit template arguments.
  using base::check;
  using base::reduce;
  using base::step;
  using base::update;
  template <class Gradient>
  SCAPE_DEPRECATED("leave out the template argument")
  step_report const& step(context_type const& ctx, std::span<float> weights,
                          detail::named_span<Gradient const> gradient,
                          step_arguments const& arguments) {
    return base::step(ctx, weights, gradient, arguments);
  }
  template <class Weight, class Gradient>
  SCAPE_DEPRECATED("leave out the template arguments")
  void check(context_type const& ctx, detail::named_span<Weight> weights,
             detail::named_span<Gradient> gradient) {
    base::check(ctx, weights, gradient);
  }
  template <class Gradient>
  SCAPE_DEPRECATED("leave out the template argument")
  void reduce(context_type const& ctx, detail::named_span<Gradient> gradient) {
    base::reduce(ctx, gradient);
  }
  template <class Weight, class Gradient, std::invocable Then = detail::do_nothing>
  SCAPE_DEPRECATED("leave out the template arguments")
  step_report const& update(context_type const& ctx, detail::named_span<Weight> weights,
                            detail::named_span<Gradient> gradient, Then const& after_weights = {}) {
    return base::update(ctx, weights, gradient, after_weights);
  }

  //! Bytes of pinned host memory for the residual; 0 unless it is offloaded.
  SCAPE_DEPRECATED("use residual_bytes(layout)")
  [[nodiscard]] static std::size_t pinned_bytes(layout const& l,
                                                sparse_optimizer_options const& o) {
    return o.offload_residual ? base::residual_bytes(l, o.residual_format) : 0;
  }

  //! Steps taken and steps skipped. The forms with a context synchronize.
  SCAPE_DEPRECATED("use calls() - report(ctx).skipped_steps")
  [[nodiscard]] std::int64_t steps() const noexcept requires on_host {
    return state_.arrays.state->steps;
  }
  SCAPE_DEPRECATED("use report(ctx).skipped_steps")
  [[nodiscard]] std::int64_t skipped_steps() const noexcept requires on_host {
    return state_.arrays.state->skipped_steps;
  }
  SCAPE_DEPRECATED("use calls() - report(ctx).skipped_steps")
  [[nodiscard]] std::int64_t steps(context_type const& ctx) { return state_.observe(ctx).steps; }
  SCAPE_DEPRECATED("use report(ctx).skipped_steps")
  [[nodiscard]] std::int64_t skipped_steps(context_type const& ctx) {
    return state_.observe(ctx).skipped_steps;
  }

  //! Moments and ages of this rank's shard, in the context's memory.
  SCAPE_DEPRECATED("use first_moment(), second_moment() and ages()")
  [[nodiscard]] moment_state moments() const noexcept {
    return {state_.arrays.m, state_.arrays.v, state_.arrays.age};
  }

  //! The global mask of the last step taken, in the context's memory; all zeros before the first
  //! step and after load(). Throws argument_error without options.statistics or legacy_recipe.
  SCAPE_DEPRECATED("use options.statistics and step_report::mask_overlap")
  [[nodiscard]] std::span<mask_word const> last_mask() const {
    auto const& o = state_.config.options;
    detail::expect(o.statistics || o.legacy_recipe, state_.who("sparse_optimizer::last_mask"),
                   "the last mask is not kept; set options.statistics");
    return state_.history.last();
  }

  //! Waits for the context's work, also after a failure, and copies the residual into n floats of
  //! host memory. Throws argument_error for another length or during a graph capture.
  SCAPE_DEPRECATED("use synchronize(ctx) and residual()")
  void copy_residual(context_type const& ctx, std::span<float> out) {
    auto const op = state_.who("sparse_optimizer::copy_residual");
    detail::expect_equal(op, "the length of the output", std::ssize(out), state_.layout.size());
    detail::expect(state_.arrays.residual.is_float, op, "the residual is bfloat16; use residual()");
    state_.join(ctx);
    runtime::drain(op, ctx, *state_.comm);
    runtime::copy(op, out.data(), state_.arrays.residual.data, out.size_bytes());
  }

  //! The float weights of this rank's shard, in the context's memory: zeros before the first step,
  //! and empty without options.master_weights. Throws argument_error without legacy_recipe, and
  //! from the load() of a file that has only their difference from the model's to the next step.
  SCAPE_DEPRECATED("add weight_residual() to the model's weights")
  [[nodiscard]] std::span<float const> master_weights() const {
    auto const op = state_.who("sparse_optimizer::master_weights");
    if (!state_.config.options.master_weights) return {};
    if (state_.loaded.whole_master_weights) return state_.arrays.rest;
    detail::expect(copies_master(state_.config.options), op,
                   "they are kept only with legacy_recipe; add weight_residual() to the weights");
    detail::expect(state_.slots.started() || this->calls() == 0, op,
                   "they are not known before the next step; add weight_residual() to the weights");
    return this->policy_.master;
  }

 protected:
  void send_everything() noexcept { state_.buckets[0].densities.send_everything(); }

 private:
  friend detail::internals;
  using runtime = detail::runtime<context_type>;
  using base::state_;

  sparse_optimizer(policy&& hooks, C& comm, layout&& layout,
                   sparse_optimizer_options const& options, std::span<std::byte> storage,
                   std::span<std::byte> residual, detail::state_placement const& within)
      : base(std::move(hooks), comm, std::move(layout), options, storage, residual, within) {
    if (!copies_master(state_.config.options)) return;
    auto const master = state_.spare.template take<float>(std::ssize(state_.arrays.rest));
    runtime::clear(state_.who(), std::as_writable_bytes(master));
    state_.resume(state_.who(), 0, 0);  // its copy completes the clear
    this->policy_.master = master;
  }

  static bool copies_master(sparse_optimizer_options const& o) noexcept {
    return o.master_weights && o.legacy_recipe;
  }
};

}  // namespace scape
