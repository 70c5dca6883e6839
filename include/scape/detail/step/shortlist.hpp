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

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/detail/arithmetic/score.hpp>
#include <scape/detail/host/sparse_residual.hpp>
#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

struct inverted_bits {
  mask_word const* from;
  mask_word* to;
  SCAPE_HOST_DEVICE void operator()(std::int64_t w) const { to[w] = ~from[w]; }
};

//! Returns the top-k score function for this rank's shard of a bucket. unsent(i) is the shard's
//! error-feedback residual.
template <class Rule, communicator C, class Unsent>
[[nodiscard]] coordinate_score<Rule, Unsent> score_of(optimizer_state<C> const& s,
                                                      bucket<C> const& b, Unsent const& unsent) {
  auto const own = s.arrays.owned(b.owned_begin);
  return {&s.arrays.state->scalars, own.m, own.age, unsent};
}

//! Finds each bucket's 2 k candidates for the next mask, and saves their residuals in `copies`. The
//! buckets must have been packed.
template <class Rule, communicator C>
void make_shortlists(caller op, typename C::context_type const& ctx, optimizer_state<C>& s,
                     arena& copies, std::span<topk_hint> hints) {
  using runtime = typename optimizer_state<C>::runtime;
  using index = mask_index<typename C::context_type>;
  // Computes the scalars of this step, which the scores read.
  runtime::run(op, ctx, begin_step{s.arrays.state, s.ranks()});
  for (std::size_t number = 0; auto& b : s.buckets) {
    auto& list = b.flight.shortlist;
    auto const bits = copies.take<mask_word>(b.layout->words_per_shard());
    auto const sent = b.flight.shards.only(s.rank());
    list.most = std::min(sent.count(0) + b.next_plan.counts[at(s.rank())], sent.length(0));
    list.shard = {b.layout, s.rank(), {&list.most, 1}, bits.data()};
    topk_options const others{
        {sent.mask, bits.size()}, hints.first(b.hints.size()), s.options().nan};
    hints = hints.subspan(b.hints.size());
    s.own_residual(op, ctx, number++).visit([&]<class T>(T* residual) {
      partitioned_topk_mask(ctx, *b.layout, b.next_plan, s.rank(),
                            score_of<Rule>(s, b, kept<T>{residual}), bits, others);
      runtime::for_each_index(op, ctx, sent.words(), add_bits{sent.mask, bits.data(), false});
      arena memory(take_bytes(copies, index::bytes(*b.layout, 1)), op);
      index::build(op, ctx, list.shard, memory);
      auto* const copy = copies.take<T>(list.most).data();
      gather_selected(op, ctx, list.shard, residual, copy);
      list.residuals = copy;
    });
    b.flight.has_shortlist = true;
  }
}

//! Returns a function that gives the candidates' saved residuals, and 0 for all other coordinates.
//! Sets `topk` to exclude those. CUDA scatters the residuals into a shard-sized array in `scratch`,
//! and the host reads them where they are.
template <class T, class Context>
[[nodiscard]] auto spread_shortlist(caller op, Context const& ctx, bucket_in_flight const& flight,
                                    arena& scratch, topk_options& topk) {
  auto const& shard = flight.shortlist.shard;
  auto const* const saved = static_cast<T const*>(flight.shortlist.residuals);
  auto const unlisted = scratch.take<mask_word>(shard.words());
  runtime<Context>::for_each_index(op, ctx, shard.words(),
                                   inverted_bits{shard.mask, unlisted.data()});
  topk.exclude = unlisted;
  if constexpr (uses_device_memory<Context>) {
    auto const residual = scratch.take<T>(shard.length(0));
    runtime<Context>::enqueue_clear(op, ctx, std::as_writable_bytes(residual));
    for_each_selected(op, ctx, shard, scatter_element<T>{residual.data(), saved});
    return kept<T>{residual.data()};
  } else {
    return sparse_residual<T>(shard.mask, saved,
                              scratch.take<std::int64_t>(mask_words(shard.length(0))));
  }
}

}  // namespace scape::detail
