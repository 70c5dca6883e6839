// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The step of sparse_optimizer, from top to bottom:
//!
//!     check_gradient    norm of the rank's own gradient; Inf and NaN
//!     reduce_gradient   wait for the mask; error feedback and reduce-scatter; norm of the sums
//!     update_weights    the rule on the shard; all-gather of the changes; select the next mask
//!
//! It is examples/compose with fused passes: the messages stay encoded between the collectives and
//! the rule. On CUDA every line enqueues work, and none waits for it in a steady step.
//!
//! Weights and gradient arrive as a std::span or a tensor_list. The passes take their data().

#include <cstddef>
#include <cstdint>
#include <span>
#include <utility>

#include <scape/detail/base/phase.hpp>
#include <scape/detail/checkpoint/master_weights.hpp>
#include <scape/detail/collective/transfer.hpp>
#include <scape/detail/host/norm.hpp>
#include <scape/detail/host/update.hpp>
#include <scape/detail/optimizer/agreement.hpp>
#include <scape/detail/optimizer/rank_sum.hpp>
#include <scape/detail/optimizer/report.hpp>
#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

struct do_nothing {
  void operator()() const noexcept {}
};

template <communicator C, class Policy>
struct optimizer_step {
  using context_type = typename C::context_type;
  using runtime = detail::runtime<context_type>;
  using codes = typename Policy::codes;
  using timed = phase<context_type>;

  optimizer_state<C>& s;
  Policy& policy;
  context_type const& ctx;

  template <class Weights, class Gradient>
  step_report const& run(Weights const& weights, Gradient const& gradient) const {
    auto const nonfinite = check_gradient(weights, gradient);
    auto const norm = reduce_gradient(gradient, nonfinite);
    return update_weights(weights, gradient, norm, do_nothing{});
  }

  //! Returns the sum that counts the ranks with a non-finite gradient: see gather_terms().
  template <class Weights, class Gradient>
  [[nodiscard]] add_values check_gradient(Weights const& weights, Gradient const& gradient) const {
    auto const op = s.who("sparse_optimizer::step");
    s.expect_lengths(op, weights.size(), gradient.size());
    s.expect_ready(op, ctx);
    expect_ranks_alike(op, ctx, s, weights);
    s.order.begin(op, step_part::check);
    if (std::exchange(s.loaded.whole_master_weights, false))
      subtract_model_weights<context_type>(op, s.arrays.rest, runs_of(weights) + first());
    s.report = {};
    s.report.step = s.slots.calls();

    timed const checking("scape::check", s.report.milliseconds.check);
    auto* const state = s.arrays.state;
    bool const skips = options().skip_nonfinite;
    add_values nonfinite = {};
    if (!policy.clips(op, ctx, s, gradient.data()) && (skips || s.own_norm_bound != 0)) {
      own_norm(op, ctx, s.layout, s.arrays.trained.data(), gradient.data(), state,
               bound_gradient{state, own_term(s), s.own_norm_bound});
      if (skips) nonfinite = gather_terms(s, ctx, &state->nonfinite);
    }
    s.order.next = step_part::reduce;
    return nonfinite;
  }

  //! Returns the sum that gives the squared norm of the mean gradient.
  template <class Gradient>
  [[nodiscard]] add_values reduce_gradient(Gradient const& gradient,
                                           add_values const& nonfinite) const {
    auto const op = s.who("sparse_optimizer::reduce");
    s.expect_lengths(op, static_cast<std::size_t>(s.layout.size()), gradient.size());
    s.order.begin(op, step_part::reduce);
    auto const shards = wait_for_mask(op, gradient.data(), nonfinite);
    s.in_flight = reduce_scatter(op, shards, gradient.data());
    auto const norm = sum(op, s.in_flight);
    s.order.next = step_part::update;
    return norm;
  }

  template <class Weights, class Gradient, class Then>
  step_report const& update_weights(Weights const& weights, Gradient const& gradient,
                                    add_values const& norm, Then const& after_weights) const {
    auto const op = s.who("sparse_optimizer::update");
    s.expect_lengths(op, weights.size(), gradient.size());
    s.order.begin(op, step_part::update);
    transfer<C, codes> changes(op, *s.comm, s.in_flight.shards, options().format);
    rebuild(op, weights.data(), gradient.data(), norm,
            changes.own_block(s.in_flight.gathered).data());
    {
      timed const gathering("scape::all_gather", s.report.milliseconds.all_gather);
      all_gather(op, changes, weights.data());
      after_weights();
    }
    bool const capturing = runtime::is_capturing(op, ctx);
    select_next_mask(op, gradient.data(), capturing);

    report_traffic(s.report, changes.sizes());
    report_density(s.report, s.masks.plan().total(), s.layout.size());
    s.report.bytes.mask = s.masks.received_bytes();
    if constexpr (optimizer_state<C>::on_host) report_state<Policy>(s.report, s, *s.arrays.state);
    s.slots.count_step(capturing);
    s.order.next = step_part::check;
    s.warn_of_skips();
    return s.report;
  }

 private:
  template <class Gradient>
  masked_shards wait_for_mask(caller op, Gradient const& gradient,
                              add_values const& nonfinite) const {
    timed const waiting("scape::mask", s.report.milliseconds.mask);
    auto* const state = s.arrays.state;
    runtime::run(op, ctx, in_order(nonfinite, begin_step{state, op.size}));
    auto const mask = s.masks.acquire(op, ctx, s.slots.calls(), scores(gradient, true));
    s.history.push(op, ctx, state, mask.data());
    return {&s.arguments.scaled.parameters(),
            0,
            s.masks.plan().counts,
            mask.data(),
            s.arrays.trained.data(),
            &state->skipped};
  }

  template <class Gradient>
  step_in_flight reduce_scatter(caller op, masked_shards shards, Gradient const& gradient) const {
    timed const reducing("scape::reduce_scatter", s.report.milliseconds.reduce_scatter);
    arena scratch(ctx.scratch, op);
    mask_index<context_type>::build(op, ctx, shards, scratch);
    transfer<C, codes> values(op, *s.comm, shards, options().format);
    auto const buffers = transfer_buffers::shared(scratch, values.sizes());
    error_feedback<Gradient, grow_older> const source{
        .gradient = gradient,
        .residual = s.arrays.float_residual(),
        .coefficient = 0,
        .stored_coefficient = &s.arrays.state->coefficient,
        .visit_own = {s.arrays.age.data(), counted_silence(s.config.bounds_staleness)},
        .clips_outliers = true};
    auto const inner = with_scratch(ctx, scratch);
    values.start_exchange(inner, buffers, source,
                          {exchange_rounds(s.layout, options().chunks), &s.beside});
    return {shards, values.finish_exchange(inner), nullptr, buffers.gathered, scratch.rest()};
  }

  add_values sum(caller op, step_in_flight& step) const {
    timed const summing("scape::sum", s.report.milliseconds.rebuild);
    bool const clips = options().max_norm > 0;
    arena scratch(step.scratch, op);
    measure_job const job{s.arrays.state, options().format, step.received, s.arrays.age.data(),
                          clips ? own_term(s) : nullptr};
    step.sums = sum_and_measure<codes>(op, ctx, step.shards.only(op.rank), job, scratch);
    step.scratch = scratch.rest();
    return clips ? gather_terms(s, inner(), &s.arrays.state->squared_norm) : add_values{};
  }

  //! Updates the shard, and encodes how its weights change into `message`.
  template <class Weights, class Gradient>
  void rebuild(caller op, Weights const& weights, Gradient const& gradient, add_values const& norm,
               std::byte* message) const {
    timed const rebuilding("scape::rebuild", s.report.milliseconds.rebuild);
    auto* const state = s.arrays.state;
    auto const clipping = in_order(norm, clip{state, options().max_norm});
    counts_last() ? runtime::run(op, ctx, clipping)
                  : runtime::run(op, ctx, in_order(clipping, end_step{state}));
    auto const& arguments = s.arguments;
    update_job<Gradient, Weights> const job{
        .state = state,
        .ranges = arguments.scaled.ranges(),
        .groups = arguments.scaled.apply(op, ctx, arguments.stored().data()),
        .own = s.arrays.owned(),
        .gradient = gradient + first(),
        .weights = weights + first(),
        .group_scalars = arguments.group_scalars};
    auto const& step = s.in_flight;
    encoded_values const values{step.received, options().format, message, step.sums};
    Policy::with_rule(s.config, [&](auto rule) {
      update_shard<typename decltype(rule)::type, codes>(op, inner(), step.shards.only(op.rank),
                                                         job, values);
    });
    policy.after_update(op, ctx, s, job.weights);
  }

  template <class Weights>
  void all_gather(caller op, transfer<C, codes>& changes, Weights const& weights) const {
    if (op.size == 1) return;
    changes.start_gather(inner(), s.in_flight.gathered);
    auto messages = changes.finish_gather(inner());
    messages.omit_own = true;  // rebuild() has moved the owner's weights
    unpack<codes>(op, inner(), s.in_flight.shards, messages,
                  apply_to<Weights>{weights, options().format == wire::float32});
  }

  template <class Gradient>
  void select_next_mask(caller op, Gradient const& gradient, bool capturing) const {
    timed const selecting("scape::select", s.report.milliseconds.select);
    s.masks.send_next(op, ctx, s.slots.calls(), scores(gradient, false));
    if (capturing) s.masks.ring().wait_all(ctx);  // a capture must join every stream that it forks
    if (counts_last()) runtime::run(op, ctx, end_step{s.arrays.state});
  }

  //! For mask_schedule. `adds_gradient` is false once the residual contains it.
  template <class Gradient>
  [[nodiscard]] auto scores(Gradient const& gradient, bool adds_gradient) const {
    return [this, gradient, adds_gradient](std::int64_t steps_ahead, auto const& f) {
      auto const& a = s.arrays;
      shard_view<Gradient> const shard{
          a.state,       a.m.data(), a.age.data(), a.float_residual() + first(), gradient + first(),
          adds_gradient, first(),    steps_ahead};
      policy.with_score(s.config, shard, f);
    };
  }

  [[nodiscard]] sparse_optimizer_options const& options() const noexcept {
    return s.config.options;
  }
  [[nodiscard]] std::int64_t first() const noexcept { return s.layout.begin(s.comm->rank()); }
  //! On CUDA, counting the step before the update saves a launch.
  [[nodiscard]] bool counts_last() const noexcept {
    return optimizer_state<C>::on_host || s.config.counts_step_last;
  }
  //! The context with the scratch memory that the messages leave.
  [[nodiscard]] context_type inner() const {
    auto result = ctx;
    result.scratch = s.in_flight.scratch;
    return result;
  }
};

}  // namespace scape::detail
