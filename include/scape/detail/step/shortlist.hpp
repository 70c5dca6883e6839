// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A delayed step runs its top-k after its update. By then the next backward pass is already adding
//! to the error-feedback residual, from which the scores are computed, so the top-k needs a copy.
//! Copying the whole shard would take 4 bytes per element.
//!
//! However, the update changes only the scores of the k coordinates that were sent. The next top k
//! are therefore among those k and the best k of the unsent ones, which are known before any
//! message arrives. These 2 k candidates are the shortlist. Copying only their residuals gives the
//! same mask as a step without delay.

#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/detail/optimizer/state.hpp>
#include <scape/detail/update/score.hpp>

namespace scape::detail {

struct neither_bit {
  mask_word const* first;
  mask_word const* second;
  mask_word* to;
  SCAPE_HOST_DEVICE void operator()(std::int64_t w) const { to[w] = ~(first[w] | second[w]); }
};

//! Returns the top-k score function for this rank's shard of a bucket. `unsent` points to the
//! shard's error-feedback residual.
template <class Rule, communicator C, class T>
[[nodiscard]] coordinate_score<Rule, kept<T>> score_of(optimizer_state<C> const& s,
                                                       bucket<C> const& b, T* unsent) {
  auto const own = s.arrays.owned(b.owned_begin);
  return {&s.arrays.state->scalars, own.m, own.age, {unsent}};
}

//! Finds each bucket's 2 k candidates for the next mask, and saves their residuals in `copies`. The
//! buckets must have been packed.
template <class Rule, communicator C>
void make_shortlists(caller op, typename C::context_type const& ctx, optimizer_state<C>& s,
                     arena& copies, std::span<topk_hint> hints) {
  using index = mask_index<typename C::context_type>;
  // Computes the scalars of this step, which the scores read.
  optimizer_state<C>::runtime::run(op, ctx, begin_step{s.arrays.state, s.ranks()});
  for (std::size_t number = 0; auto& b : s.buckets) {
    auto& list = b.flight.shortlist;
    auto const bits = copies.take<mask_word>(b.layout->words_per_shard());
    auto const count = std::span(b.next_plan.counts).subspan(at(s.rank()), 1);
    list[0].shard = b.flight.shards.only(s.rank());
    list[1].shard = {b.layout, s.rank(), count, bits.data()};
    topk_options const others{
        {list[0].shard.mask, bits.size()}, hints.first(b.hints.size()), s.options().nan};
    hints = hints.subspan(b.hints.size());
    s.own_residual(op, ctx, number++).visit([&]<class T>(T* residual) {
      partitioned_topk_mask(ctx, *b.layout, b.next_plan, s.rank(), score_of<Rule>(s, b, residual),
                            bits, others);
      arena memory(take_bytes(copies, index::bytes(*b.layout, 1)), op);
      index::build(op, ctx, list[1].shard, memory);
      for (auto& part : list) {
        auto* const copy = copies.take<T>(part.shard.count(0)).data();
        gather_selected(op, ctx, part.shard, residual, copy);
        part.residuals = copy;
      }
    });
    b.flight.has_shortlist = true;
  }
}

//! Scatters the candidates' saved residuals into a shard-sized array in `scratch`, and returns that
//! array. Sets `topk` to exclude all other coordinates.
template <class T, class Context>
[[nodiscard]] T* spread_shortlist(caller op, Context const& ctx, bucket_in_flight const& flight,
                                  arena& scratch, topk_options& topk) {
  auto const& sent = flight.shortlist[0].shard;
  auto const residual = scratch.take<T>(sent.length(0));
  auto const unlisted = scratch.take<mask_word>(sent.words());
  runtime<Context>::enqueue_clear(op, ctx, std::as_writable_bytes(residual));
  for (auto const& part : flight.shortlist) {
    for_each_selected(op, ctx, part.shard,
                      scatter_element<T>{residual.data(), static_cast<T const*>(part.residuals)});
  }
  runtime<Context>::for_each_index(
      op, ctx, sent.words(),
      neither_bit{sent.mask, flight.shortlist[1].shard.mask, unlisted.data()});
  topk.exclude = unlisted;
  return residual.data();
}

}  // namespace scape::detail
