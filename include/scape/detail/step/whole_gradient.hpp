// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The front end of step(), which gets the whole gradient at once. So it clips and skips before it
//! touches the residual, and adds and packs in one pass. There is one bucket.

#include <scape/detail/base/phase.hpp>
#include <scape/detail/base/stopwatch.hpp>
#include <scape/detail/host/norm.hpp>
#include <scape/detail/step/accumulate.hpp>
#include <scape/detail/step/decide.hpp>
#include <scape/detail/step/exchange.hpp>
#include <scape/detail/step/select.hpp>

namespace scape::detail {

//! Checks, accumulates and sends a whole gradient. Gradient is a pointer or a tensor_view that
//! starts at the first element of the optimizer's vector.
template <communicator C, class Rule, class Gradient>
struct whole_gradient {
  using context_type = typename C::context_type;
  using runtime = detail::runtime<context_type>;
  using named = phase<context_type>;

  caller op;
  context_type ctx;
  optimizer_state<C>& s;
  //! The gradient as kernels address it, and as host code does: see runs_of().
  Gradient gradient, gradient_runs;
  std::span<std::byte> message_memory;
  partial_sums<C> sums{s};

  //! Computes the gradient's norm. Returns a function object that counts the ranks whose gradient
  //! has an Inf or a NaN; if `gathers` is false, it counts only this rank. `may_send` allows the
  //! all-to-all to start early. The caller then promises to use neither the communicator nor the
  //! scratch memory before exchange(), and not to change this rank's clip factor.
  [[nodiscard]] add_terms check(bool gathers, bool may_send) const {
    named const checking("scape::check");
    auto* const state = s.arrays.state;
    if (!s.needs_own_norm()) return {};
    if (s.layout.has_updates()) {
      own_norm(op, ctx, s.layout, s.arrays.updated.data(), gradient, state,
               bound_gradient{nullptr, &state->update_square, 0});
    }
    own_norm(op, ctx, s.layout, s.arrays.measured.data(), gradient, state,
             bound_gradient{state, sums.own(), s.own_norm_bound});
    if (!s.options().skip_nonfinite) return {};
    add_terms const own{sums.own(), 1, nullptr, state};
    if (!gathers) return own;

    bool const early = may_send && sends_early();
    if (early) prepare(own);
    auto const work = early ? s.buckets[0].beside_messages(ctx) : ctx;
    auto flags = sums.gather(work);
    if (early) start(/*only_messages=*/true, in_rounds());
    stopwatch waiting;
    flags.wait(work);
    s.flag_wait_ms += (waiting.lap() - s.flag_wait_ms) / 4;
    return sums.totals(nullptr, state);
  }

  //! Adds the gradient to the residual, packs the selected values, and runs the all-to-all, which
  //! check() may have started. Returns a function object that adds up the squared norm of the mean
  //! gradient over the ranks.
  [[nodiscard]] add_terms exchange(add_terms const& nonfinite) const {
    auto& b = s.buckets[0];
    auto* const state = s.arrays.state;
    if (b.sent) {
      named const packing("scape::reduce_scatter");
      runtime::run(op, ctx, in_order(nonfinite, begin_step{state, s.ranks()}));
      b.exchange().pack_again(b.beside_messages(ctx),
                              add_while_packing(s, gradient, /*only_messages=*/false));
    } else {
      prepare(nonfinite);
      start(/*only_messages=*/false, in_rounds());
    }
    finish_exchange(op, ctx, s, b, state, sums.own());
    if (s.options().max_norm == 0) return {};
    named const summing("scape::sum");
    sums.gather(b.beside_messages(ctx)).wait(b.beside_messages(ctx));
    return sums.totals(&state->squared_norm);
  }

  //! These two replace exchange() in a delayed step. They start the all-to-all without knowing
  //! whether the other ranks' gradients are finite, and do not wait for it. The trainer calls the
  //! first, and the background the second. A damped gradient is in the residual by then, so it is
  //! packed there. Call finish_exchanges() next, and then take_back_if_skipped(), which returns the
  //! sent values to the residual if the step is skipped.
  void take_in(add_terms const& nonfinite) const {
    prepare(nonfinite, /*copies_mask=*/true);
    if (!s.damping) start_ahead();
  }
  void send_taken() const {
    if (s.damping) start_ahead();
  }
  [[nodiscard]] add_terms finish_exchanges() const {
    auto* const square = &s.arrays.state->squared_norm;
    return gather_norm_and_skip(ctx, s, {square, 1}, nullptr, [&] {
      finish_exchange(op, ctx, s, s.buckets[0], s.arrays.state, square);
    });
  }
  void take_back_if_skipped() const {
    auto& b = s.buckets[0];
    auto const* const stands = &s.arrays.state->stands;
    change_ages(op, ctx, s, b, -1, stands);
    if (!s.lossy) return;
    unpack(op, b.beside_messages(ctx), b.flight.shards.unless(stands), b.exchange().sent(),
           apply_to<float*>{s.arrays.float_residual(), false});
  }

  //! Returns the callback that gives select_mask() the top-k score function. Set `adds_gradient` if
  //! the current gradient is not yet in the residual, so that the scores add it themselves.
  template <class = Rule>
  [[nodiscard]] auto scores(bool adds_gradient = false) const {
    return [this, adds_gradient](bucket<C> const& b, selection const&, auto const& f) {
      auto const& a = s.arrays;
      auto const first = b.layout->begin(s.rank());
      auto const with = [&]<class E>(E unsent) {
        f(coordinate_score<Rule, E>{&a.state->scalars, a.m.data(), a.age.data(), unsent});
      };
      if (!adds_gradient) return with(kept<float>{a.float_residual() + first});
      with(accumulated<Gradient>{a.float_residual() + first, gradient + first, a.state});
    };
  }

 private:
  //! Whether to send the values concurrently with the all-gather of the non-finite flags. That
  //! saves a one-way latency, but costs a second pass over the gradient, since the residual may
  //! change only once the flags are known. The messages are the same either way, so each rank
  //! decides from its own timings. A gradient that is added by tensor exists only in the residual,
  //! and cannot be sent early.
  [[nodiscard]] bool sends_early() const noexcept {
    constexpr double least_ms = 2, ms_per_element = 0.5e-6;
    bool const mask_is_known =
        s.options().lag > 0 && !s.config.scores_before_send && s.call() >= s.options().lag;
    return optimizer_state<C>::on_host && mask_is_known && !s.adds_by_tensor() &&
           s.flag_wait_ms > least_ms + ms_per_element * static_cast<double>(s.layout.size());
  }

  void prepare(add_terms const& nonfinite, bool copies_mask = false) const {
    named const waiting("scape::mask");
    auto& b = s.buckets[0];
    auto* const state = s.arrays.state;
    runtime::run(op, ctx, in_order(nonfinite, begin_step{state, s.ranks()}));
    if (s.adds_by_tensor()) add_by_tensor(op, ctx, s, gradient_runs);
    auto mask = acquire_mask(op, ctx, s, scores(!s.adds_by_tensor()));
    adopt_bases(op, ctx, s);
    arena memory(message_memory, op);
    // In a delayed step, the next mask overwrites this one before the weight update is applied.
    if (copies_mask) {
      auto const copy = memory.take<mask_word>(std::ssize(mask));
      runtime::enqueue_copy(op, ctx, copy.data(), mask.data(), mask.size_bytes());
      mask = copy;
    }
    b.densities.plan(s.call(), b.plan);
    memory = arena(make_room(op, ctx, s, copies_mask ? memory.rest() : message_memory), op);
    masked_shards const shards{&b.scaled.parameters(),  0,
                               b.plan.counts,           mask.data(),
                               s.arrays.trained.data(), &state->skipped};
    prepare_exchange(op, ctx, s, b, shards, memory, [&](transfer_sizes const& sizes) {
      return transfer_buffers::shared(memory, sizes);
    });
  }
  [[nodiscard]] exchange_overlap<context_type> in_rounds() const {
    return {exchange_rounds(s.layout, s.options().chunks, optimizer_state<C>::on_host),
            &s.comm_stream};
  }
  void start_ahead() const { start(/*only_messages=*/false, {1, &s.comm_stream, true}); }
  void start(bool only_messages, exchange_overlap<context_type> const& overlap) const {
    named const sending("scape::reduce_scatter");
    auto& b = s.buckets[0];
    // add_by_tensor() has already added the gradient to the residual. Only a rule with unbounded
    // staleness reads the gradient again, to count the staleness.
    if (s.adds_by_tensor() && s.config.bounds_staleness) {
      b.exchange().start_exchange(b.beside_messages(ctx), b.flight.buffers, s.arrays.residual,
                                  overlap);
      return change_ages(op, ctx, s, b, 1, b.flight.shards.skip);
    }
    b.exchange().start_exchange(b.beside_messages(ctx), b.flight.buffers,
                                add_while_packing(s, gradient, only_messages), overlap);
  }
};

}  // namespace scape::detail
