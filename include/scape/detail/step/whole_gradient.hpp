// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The front end of step(), which gets the whole gradient at once. So it clips and skips before it
//! touches the residual, and adds and packs in one pass. There is one bucket.

#include <scape/detail/base/phase.hpp>
#include <scape/detail/host/norm.hpp>
#include <scape/detail/step/accumulate.hpp>
#include <scape/detail/step/decide.hpp>
#include <scape/detail/step/exchange.hpp>
#include <scape/detail/step/select.hpp>

namespace scape::detail {

//! Gradient is a pointer or a tensor_view, to the optimizer's vector.
template <communicator C, class Policy, class Gradient>
struct whole_gradient {
  using context_type = typename C::context_type;
  using codes = typename Policy::codes;
  using runtime = detail::runtime<context_type>;
  using timed = phase<context_type>;

  caller op;
  context_type ctx;
  optimizer_state<C>& s;
  Policy& policy;
  Gradient gradient, gradient_runs;  //!< see runs_of()
  std::span<std::byte> message_memory;
  partial_sums<C> sums{s};

  //! Takes the gradient's norm. Returns the sum that counts the ranks with an Inf or a NaN; unless
  //! it `gathers`, only this one. `may_send` promises that exchange() is the next to use the
  //! communicator and the scratch memory, and that the gradient's clip factor stays.
  [[nodiscard]] add_terms check(bool gathers, bool may_send) const {
    timed const checking("scape::check", s.running.milliseconds.check);
    auto* const state = s.arrays.state;
    if (policy.clips(op, ctx, s, gradient) || !s.needs_own_norm()) return {};
    own_norm(op, ctx, s.layout, s.arrays.trained.data(), gradient, state,
             bound_gradient{state, sums.own(), s.own_norm_bound});
    if (!s.options().skip_nonfinite) return {};
    add_terms const own{sums.own(), 1, &state->nonfinite};
    if (!gathers) return own;

    bool const early = may_send && sends_early();
    if (early) prepare(own);
    auto const work = early ? s.buckets[0].beside_messages(ctx) : ctx;
    auto flags = sums.gather(work);
    if (early) start(true, in_rounds());
    stopwatch waiting;
    flags.wait(work);
    s.flag_wait_ms += (waiting.lap() - s.flag_wait_ms) / 4;
    // The mask and the early messages count in their own phases.
    auto& times = s.running.milliseconds;
    if (early) times.check -= times.mask + times.reduce_scatter;
    return sums.totals(&state->nonfinite);
  }

  //! Adds the gradient to the residual, packs, and runs the all-to-all, which check() may have
  //! started. Returns the sum that gives the squared norm of the mean gradient.
  [[nodiscard]] add_terms exchange(add_terms const& nonfinite) const {
    auto& b = s.buckets[0];
    auto* const state = s.arrays.state;
    if (b.sent) {
      timed const packing("scape::reduce_scatter", s.running.milliseconds.reduce_scatter);
      runtime::run(op, ctx, in_order(nonfinite, begin_step{state, s.ranks()}));
      b.exchange().template pack_again<codes>(b.beside_messages(ctx),
                                              add_while_packing(s, gradient, false));
    } else {
      prepare(nonfinite);
      start(false, in_rounds());
    }
    finish_exchange<codes>(op, ctx, s, b, state, sums.own());
    if (s.options().max_norm == 0) return {};
    timed const summing("scape::sum", s.running.milliseconds.rebuild);
    sums.gather(b.beside_messages(ctx)).wait(b.beside_messages(ctx));
    return sums.totals(&state->squared_norm);
  }

  //! In place of exchange(): sends without the other ranks' flags, and does not wait. The two
  //! functions below follow, as in bucket_exchange; in a skipped step each rank takes back what it
  //! has sent.
  void send_ahead(add_terms const& nonfinite) const {
    prepare(nonfinite, true);
    start(false, {1, &s.comm_stream, true});
  }
  [[nodiscard]] add_terms finish_exchanges(bool* dropped) const {
    auto* const square = &s.arrays.state->squared_norm;
    return gather_norm_and_skip(op, ctx, s, {square, 1}, dropped, [&] {
      finish_exchange<codes>(op, ctx, s, s.buckets[0], s.arrays.state, square);
    });
  }
  void take_back_if_skipped() const {
    auto& b = s.buckets[0];
    auto const* const stands = &s.arrays.state->stands;
    change_ages(op, ctx, s, b, -1, stands);
    if (!s.lossy) return;
    unpack<codes>(op, b.beside_messages(ctx), b.flight.shards.unless(stands), b.exchange().sent(),
                  apply_to<float*>{s.arrays.float_residual(), false});
  }

  //! The scores for select_mask(). `adds_gradient` is false once the residual contains it.
  template <class = typename Policy::rule>
  [[nodiscard]] auto scores(bool adds_gradient = false) const {
    return [this, adds_gradient](bucket<C> const& b, selection const& wanted, auto const& f) {
      auto const& a = s.arrays;
      auto const first = b.layout->begin(s.rank());
      shard_view<Gradient> const shard{
          a.state,          a.m.data(),    a.age.data(), a.float_residual() + first,
          gradient + first, adds_gradient, first,        wanted.steps_ahead};
      policy.with_score(s.config, shard, f);
    };
  }

 private:
  //! Values that wait for the flags cost a trip. Where that takes longer than a pass over the
  //! gradient, they are packed twice: first to travel beside the flags, and then into the residual.
  //! The messages are the same, so each rank decides for itself. A damped gradient exists only in
  //! the residual, so it waits.
  [[nodiscard]] bool sends_early() const noexcept {
    constexpr double least_ms = 2, ms_per_element = 0.5e-6;
    bool const mask_is_known =
        s.options().lag > 0 && !s.config.scores_before_send && s.call() >= s.options().lag;
    return optimizer_state<C>::on_host && mask_is_known && !s.damping &&
           s.flag_wait_ms > least_ms + ms_per_element * static_cast<double>(s.layout.size());
  }

  void prepare(add_terms const& nonfinite, bool copies_mask = false) const {
    timed const waiting("scape::mask", s.running.milliseconds.mask);
    auto& b = s.buckets[0];
    auto* const state = s.arrays.state;
    runtime::run(op, ctx, in_order(nonfinite, begin_step{state, s.ranks()}));
    if (s.damping) add_damped(op, ctx, s, gradient_runs);
    auto mask = acquire_mask(op, ctx, s, scores(!s.damping));
    adopt_bases(op, ctx, s);
    arena memory(message_memory, op);
    if (copies_mask) {  // the next mask takes its slot before the changes are applied
      auto const copy = memory.take<mask_word>(std::ssize(mask));
      runtime::enqueue_copy(op, ctx, copy.data(), mask.data(), mask.size_bytes());
      mask = copy;
    }
    b.densities.plan(s.call(), b.plan);
    memory = arena(s.make_room(op, ctx, copies_mask ? memory.rest() : message_memory), op);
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
  void start(bool only_messages, exchange_overlap<context_type> const& overlap) const {
    timed const sending("scape::reduce_scatter", s.running.milliseconds.reduce_scatter);
    auto& b = s.buckets[0];
    // add_damped() has taken the gradient in. Only ages without a bound would need it again.
    if (s.damping && s.config.bounds_staleness) {
      b.exchange().start_exchange(b.beside_messages(ctx), b.flight.buffers, s.arrays.residual,
                                  overlap);
      return change_ages(op, ctx, s, b, 1, b.flight.shards.skip);
    }
    b.exchange().template start_exchange<codes>(b.beside_messages(ctx), b.flight.buffers,
                                                add_while_packing(s, gradient, only_messages),
                                                overlap);
  }
};

}  // namespace scape::detail
