// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The top-k of each bucket's shard, and when masks are selected, sent and awaited.
//!
//! The mask of step t is selected in step t - lag. That happens after the update, or at the start
//! of the step if the rule has scores_before_send. With lag 0 the mask is selected and all-gathered
//! at the start of step t. In all functions here, the callback `scores(bucket, selection&, f)` must
//! call f with the bucket's score function.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/detail/arithmetic/score.hpp>
#include <scape/detail/optimizer/state.hpp>
#include <scape/detail/step/damping.hpp>

namespace scape::detail {

//! The arguments of one bucket's top-k. The callback that supplies the scores may allocate from
//! `scratch`, and may exclude coordinates through `options`.
struct selection {
  arena scratch;
  topk_options options;
};

//! Runs the top-k on this rank's shard of each bucket, to select the mask for step number `call`.
template <communicator C, class Scores>
void select_mask(caller op, typename C::context_type const& ctx, optimizer_state<C>& s,
                 std::int64_t call, Scores const& scores) {
  using runtime = typename optimizer_state<C>::runtime;
  auto const now = s.call();
  auto& all = s.masks.next_counts;
  std::ranges::fill(all.counts, 0);
  all.whole_blocks = true;
  for (auto& b : s.buckets) {
    b.densities.plan(call, b.next_plan);
    for (std::size_t p = 0; p < all.counts.size(); ++p) all.counts[p] += b.next_plan.counts[p];
    all.whole_blocks = all.whole_blocks && b.next_plan.whole_blocks;

    auto const bits_of = [&](std::int64_t step) {
      return s.masks.ring().local(step).subspan(at(b.words[at(s.rank())]));
    };
    auto const words = mask_words(b.layout->shard_size(s.rank()));
    selection wanted{{ctx.scratch, op}, {.hints = b.hints, .nan = s.options().nan}};
    arena& scratch = wanted.scratch;
    // Exclude the coordinates that are already selected for the steps in between.
    if (s.options().lag > 1) {
      auto const pending = scratch.take<mask_word>(b.layout->words_per_shard());
      for (auto step = now + 1; step < now + s.options().lag; ++step) {
        runtime::for_each_index(op, ctx, words,
                                add_bits{bits_of(step).data(), pending.data(), step == now + 1});
      }
      wanted.options.exclude = pending;
    }
    // The top-k writes as many mask words as the longest shard has. With several buckets that could
    // overwrite the next bucket's words, so it writes to a temporary buffer.
    bool const in_place = s.buckets.size() == 1;
    auto const selected =
        in_place ? bits_of(call) : scratch.take<mask_word>(b.layout->words_per_shard());
    scores(b, wanted, [&](auto const& score) {
      partitioned_topk_mask(with_scratch(ctx, scratch), *b.layout, b.next_plan, s.rank(), score,
                            selected, wanted.options);
    });
    if (in_place) continue;
    runtime::enqueue_copy(op, ctx, bits_of(call).data(), selected.data(),
                          at(words) * sizeof(mask_word));
  }
}

//! Returns the mask for a step that has no top-k result to use: the first k elements of every top-k
//! group. In a flush, and in the first steps of an undamped run, k covers all elements.
template <communicator C>
[[nodiscard]] SCAPE_COLD std::vector<mask_word> leading_mask(optimizer_state<C>& s) {
  std::vector<mask_word> mask(at(s.sharded().mask_words()));
  for (auto& b : s.buckets) {
    b.densities.plan(s.call(), b.plan);
    auto k = b.plan.group_k.begin();
    for (int p = 0; p < s.ranks(); ++p) {
      auto const bits =
          std::span(mask).subspan(at(p * s.sharded().words_per_shard() + b.words[at(p)]));
      for (auto const& group : b.layout->groups(p)) {
        for (auto left = *k++; auto const& range : group.ranges) {
          auto const count = std::min(left, range.size());
          set_range(bits, {range.begin, range.begin + count});
          left -= count;
        }
      }
    }
  }
  return mask;
}

//! Returns the current step's global mask, after waiting for its all-gather. The first `lag` steps
//! and a flush get leading_mask() instead.
template <communicator C>
std::span<mask_word const> complete_mask(caller op, typename C::context_type const& ctx,
                                         optimizer_state<C>& s) {
  auto const call = s.call();
  s.wait_for_bases(ctx);
  if (call >= s.options().lag) {
    auto const mask = s.masks.ring().wait(s.for_masks(ctx), call);
    if (!s.buckets[0].densities.flushes(call)) return mask;
  }
  return s.masks.assign(op, ctx, call, leading_mask(s));
}

//! Returns the current step's mask, and runs any top-k that is due at the start of the step.
//! `scores` must take the current gradient into account.
template <communicator C, class Scores>
std::span<mask_word const> acquire_mask(caller op, typename C::context_type const& ctx,
                                        optimizer_state<C>& s, Scores const& scores) {
  auto const call = s.call();
  auto const lag = s.options().lag;
  if (lag == 0) {
    select_mask(op, ctx, s, call, scores);
    s.masks.start(ctx, call);
  }
  auto const mask = complete_mask(op, ctx, s);
  if (lag > 0 && s.config.scores_before_send) select_mask(op, ctx, s, call + lag, scores);
  return mask;
}

//! Selects the mask for `lag` steps later, unless that is already done, and starts its all-gather.
//! Also sends the damping bases that are due. Call it after the update.
template <communicator C, class Scores>
void send_next_mask(caller op, typename C::context_type const& ctx, optimizer_state<C>& s,
                    Scores const& scores) {
  send_bases(op, ctx, s);
  if (s.options().lag == 0) return;
  auto const call = s.call() + s.options().lag;
  if (!s.config.scores_before_send) select_mask(op, ctx, s, call, scores);
  s.masks.start(ctx, call);
}

}  // namespace scape::detail
