// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A delayed step's top-k follows its update, and by then the next backward pass is adding to the
//! residual that the scores read. A copy of the whole shard would take 4 bytes per element.
//!
//! But the update changes only the scores of the coordinates that were sent. So the top k are among
//! these and the best k of the others, which are known before anything arrives. Copying those 2 k
//! residuals gives the mask of a step without delay.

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

//! The score of a bucket's shard, whose residual is at `unsent`.
template <class Rule, communicator C, class T>
[[nodiscard]] coordinate_score<Rule, kept<T>> score_of(optimizer_state<C> const& s,
                                                       bucket<C> const& b, T* unsent) {
  auto const own = s.arrays.owned(b.owned_begin);
  return {&s.arrays.state->scalars, own.m, own.age, {unsent}};
}

//! Copies each bucket's 2 k residuals, once the buckets are packed.
template <class Rule, communicator C>
void make_shortlists(caller op, typename C::context_type const& ctx, optimizer_state<C>& s,
                     arena& copies, std::span<topk_hint> hints) {
  using index = mask_index<typename C::context_type>;
  optimizer_state<C>::runtime::run(op, ctx, begin_step{s.arrays.state, s.ranks()});  // its scalars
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

//! Spreads the copied residuals over a shard in `scratch`, and excludes all others from the top-k.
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
