// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The front end of step(), which gets the whole gradient at once. So it clips and skips before it
//! touches the residual, and adds and packs in one pass. There is one bucket.

#include <cstdint>

#include <scape/detail/base/phase.hpp>
#include <scape/detail/host/norm.hpp>
#include <scape/detail/step/decide.hpp>
#include <scape/detail/step/exchange.hpp>
#include <scape/detail/step/select.hpp>

namespace scape::detail {

//! Gradient is a pointer or a tensor_view, to the optimizer's vector.
template <communicator C, class Policy, class Gradient>
struct whole_gradient {
  using context_type = typename C::context_type;
  using codes = typename Policy::codes;
  using timed = phase<context_type>;

  caller op;
  context_type ctx;
  optimizer_state<C>& s;
  Policy& policy;
  Gradient gradient;

  [[nodiscard]] bool needs_norm() const noexcept {
    return s.options().skip_nonfinite || s.own_norm_bound != 0;
  }
  //! Takes the gradient's norm. Returns the sum that counts the ranks with an Inf or a NaN.
  [[nodiscard]] add_terms check() const {
    timed const checking("scape::check", s.running.milliseconds.check);
    auto* const state = s.arrays.state;
    if (policy.clips(op, ctx, s, gradient) || !needs_norm()) return {};
    own_norm(op, ctx, s.layout, s.arrays.trained.data(), gradient, state,
             bound_gradient{state, own_terms(s), s.own_norm_bound});
    return s.options().skip_nonfinite ? gather_terms(s, ctx, &state->nonfinite) : add_terms{};
  }

  //! Returns the sum that gives the squared norm of the mean gradient.
  [[nodiscard]] add_terms exchange(add_terms const& nonfinite) const {
    auto& b = s.buckets[0];
    auto* const state = s.arrays.state;
    send(b, wait_for_mask(b, nonfinite));
    finish_exchange<codes>(op, ctx, s, b, state, own_terms(s));
    if (s.options().max_norm == 0) return {};
    timed const summing("scape::sum", s.running.milliseconds.rebuild);
    return gather_terms(s, b.beside_messages(ctx), &state->squared_norm);
  }

  //! For select.hpp. `adds_gradient` is false once the residual contains it.
  [[nodiscard]] auto scores(bool adds_gradient) const {
    return [this, adds_gradient](bucket<C> const& b, std::int64_t steps_ahead, auto const& f) {
      auto const& a = s.arrays;
      auto const first = b.layout->begin(s.rank());
      shard_view<Gradient> const shard{
          a.state,          a.m.data(),    a.age.data(), a.float_residual() + first,
          gradient + first, adds_gradient, first,        steps_ahead};
      policy.with_score(s.config, shard, f);
    };
  }

 private:
  masked_shards wait_for_mask(bucket<C>& b, add_terms const& nonfinite) const {
    timed const waiting("scape::mask", s.running.milliseconds.mask);
    auto* const state = s.arrays.state;
    runtime<context_type>::run(op, ctx, in_order(nonfinite, begin_step{state, s.ranks()}));
    auto const mask = acquire_mask(op, ctx, s, scores(true));
    b.densities.plan(s.slots.calls(), b.plan);
    return {&b.scaled.parameters(), 0, b.plan.counts, mask.data(), s.arrays.trained.data(),
            &state->skipped};
  }
  void send(bucket<C>& b, masked_shards const& shards) const {
    timed const sending("scape::reduce_scatter", s.running.milliseconds.reduce_scatter);
    error_feedback<Gradient, grow_older> const source{
        .gradient = gradient,
        .residual = s.arrays.float_residual(),
        .coefficient = 0,
        .stored_coefficient = &s.arrays.state->coefficient,
        .visit_own = {s.arrays.age.data(), counted_silence(s.config.bounds_staleness)},
        .clips_outliers = true};
    arena scratch(ctx.scratch, op);
    start_exchange<codes>(
        op, ctx, s, b, shards, scratch,
        [&](transfer_sizes const& sizes) { return transfer_buffers::shared(scratch, sizes); },
        source, {exchange_rounds(s.layout, s.options().chunks), &s.comm_stream});
  }
};

}  // namespace scape::detail
