// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The mask of a shard: exactly k bits per selection group, where a statistic is largest.

#include <algorithm>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>

#include <scape/concepts.hpp>
#include <scape/config.hpp>
#include <scape/context/host.hpp>
#include <scape/detail/arithmetic/mask_ranges.hpp>
#include <scape/detail/arithmetic/masked_shards.hpp>
#include <scape/detail/arithmetic/topk_key.hpp>
#include <scape/detail/base/overlap.hpp>
#include <scape/detail/base/scratch_lease.hpp>
#include <scape/detail/host/block_scores.hpp>
#include <scape/detail/host/partitioned_topk_mask.hpp>
#include <scape/detail/host/runtime.hpp>
#include <scape/error.hpp>
#include <scape/layout.hpp>
#include <scape/workspace.hpp>

namespace scape {

//! Where a NaN ranks: before infinity, so that it is sent and seen, or after zero.
enum class nan_policy : std::uint8_t { first, last };

struct topk_options {
  //! Words of the shard; these elements are taken only if a group has fewer than k others, and
  //! then in index order. With block top-k, this holds for blocks whose elements are all here.
  std::span<mask_word const> exclude = {};
  std::span<topk_hint> hints = {};  //!< one per selection group of the shard, or none
  nan_policy nan = nan_policy::first;
};

namespace detail {

//! The arguments of a selection, but for its scratch memory.
SCAPE_NOINLINE inline void expect_selection(caller who, layout const& layout, send_plan const& plan,
                                            int shard, std::span<mask_word const> mask,
                                            topk_options const& options) {
  expect_shard(who, layout, shard);
  auto const groups = layout.groups(shard);
  expect_equal(who, "the number of words of the mask", std::ssize(mask), layout.words_per_shard());
  if (!options.exclude.empty()) {
    expect_equal(who, "the number of words to exclude", std::ssize(options.exclude),
                 layout.words_per_shard());
  }
  if (!options.hints.empty()) {
    expect_equal(who, "the number of hints", std::ssize(options.hints), std::ssize(groups),
                 "give one per selection group of the shard");
  }
  auto const first = layout.first_group(shard);
  expect(plan.group_k.size() >= first + groups.size(), who, [&] {
    return concat({"the plan has ", plan.group_k.size(), " groups, at least ",
                   first + groups.size(), " are needed; use layout.plan()"});
  });
  for (std::size_t g = 0; g < groups.size(); ++g) {
    auto const k = plan.group_k[first + g];
    expect(k >= 0 && k <= groups[g].length, who, [&] {
      return concat(
          {"k of group ", g, " is ", k, ", the group has ", groups[g].length, " elements"});
    });
    bool const whole = !groups[g].blocks.empty() && k % layout.block_length() == 0;
    expect(layout.block_length() == 1 || whole || k == 0 || k == groups[g].length, who, [&] {
      return concat(
          {"k of group ", g, " is ", k, ", which is no number of whole blocks; use layout.plan()"});
    });
  }
}

//! Checks that the scratch memory has `needed` bytes, and that no buffers of a selection overlap.
SCAPE_NOINLINE inline void expect_selection_memory(caller who, std::span<std::byte> scratch,
                                                   std::size_t needed, std::span<mask_word> mask,
                                                   topk_options const& options) {
  expect_scratch(who, scratch.size(), needed);
  scratch_lease::expect_free(who, scratch);
  expect_disjoint(who,
                  {{"the mask", mask},
                   {"options.hints", options.hints},
                   {"the scratch memory", scratch.first(needed)}},
                  {{"options.exclude", options.exclude}});
}

//! After the static_assert, a wrong type stands for a right one, so that no further errors follow.
template <class F>
[[nodiscard]] decltype(auto) checked_score(F const& statistic) noexcept {
  static_assert(score<F>, "scape: a score needs `float operator()(std::int64_t) const`");
  if constexpr (score<F>) {
    return statistic;
  } else {
    return stored_score{nullptr};
  }
}

template <class F>
concept grouped_statistic = requires(F const& f, std::int64_t n) {
  { f.for_group(n, n) } -> score;
};

//! The statistic by which k of a selection group's `length` elements are chosen.
template <class F>
decltype(auto) statistic_of_group(F const& statistic, [[maybe_unused]] std::int64_t k,
                                  [[maybe_unused]] std::int64_t length) {
  if constexpr (grouped_statistic<F>) {
    return statistic.for_group(k, length);
  } else {
    return statistic;
  }
}

//! What one run of a backend's top-k selects: k of the `length` indices of `ranges`, 0 < k <
//! length.
struct topk_task {
  std::span<index_range const> ranges;
  std::int64_t length;
  std::int64_t k;
  mask_word const* exclude;  //!< may be null
  mask_word* mask;
  topk_hint* hint;  //!< may be null
};

//! Selects within one group by calling select(statistic, topk_task). `task` counts elements, but
//! with block top-k its masks have one bit per block, and the blocks' scores are ranked.
template <class Context, class F, class Select>
void rank_group(caller who, Context const& ctx, layout const& layout,
                layout::selection_group const& group, topk_task const& task, F const& statistic,
                block_scratch const& blocks, Select const& select) {
  auto const& ranking = statistic_of_group(statistic, task.k, task.length);
  auto const unit = layout.block_length();
  if (unit == 1) return select(ranking, task);
  score_blocks(who, ctx, task.ranges, unit, ranking, blocks.scores.data());
  select(stored_score{blocks.scores.data()},
         topk_task{group.blocks, task.length / unit, task.k / unit, task.exclude, task.mask,
                   task.hint});
}

//! Calls rank(group, topk_task) for the groups that a statistic decides, and afterwards
//! fill(range, bit) for the ranges of the others. blocks.mask must start as zeros.
template <class Context, class Rank, class Fill>
void select_groups(caller who, Context const& ctx, layout const& layout, send_plan const& plan,
                   int shard, std::span<mask_word> mask, topk_options const& options,
                   block_scratch const& blocks, Rank const& rank, Fill const& fill) {
  auto const groups = layout.groups(shard);
  auto const k_of = [&](std::size_t g) {
    bool const always = groups[g].policy == span_policy::always;
    return always ? groups[g].length : plan.group_k[layout.first_group(shard) + g];
  };
  auto const is_ranked = [&](std::size_t g) { return k_of(g) > 0 && k_of(g) < groups[g].length; };
  auto const unit = layout.block_length();
  auto const* exclude = options.exclude.empty() ? nullptr : options.exclude.data();
  if (unit > 1 && exclude != nullptr) {
    runtime<Context>::for_each_index(
        who, ctx, std::ssize(blocks.exclude),
        contract_to_blocks{exclude, layout.shard_size(shard), unit, blocks.exclude.data()});
    exclude = blocks.exclude.data();
  }
  for (std::size_t g = 0; g < groups.size(); ++g) {
    if (!is_ranked(g)) continue;
    auto const& group = groups[g];
    auto* const hint = options.hints.empty() ? nullptr : &options.hints[g];
    auto* const bits = unit == 1 ? mask.data() : blocks.mask.data();
    rank(group, topk_task{group.ranges, group.length, k_of(g), exclude, bits, hint});
  }
  if (unit > 1) {
    runtime<Context>::for_each_index(
        who, ctx, std::ssize(mask),
        expand_blocks{blocks.mask.data(), std::ssize(blocks.mask), mask.data(), std::ssize(mask),
                      unit, layout.shard_size(shard)});
  }
  for (std::size_t g = 0; g < groups.size(); ++g) {
    if (is_ranked(g)) continue;
    for (auto const& range : groups[g].ranges) fill(range, k_of(g) != 0);
  }
}

//! The host's select_groups() and its fills, compiled once for all statistics. `self` is the first
//! argument of `rank`.
SCAPE_NOINLINE inline void select_on_host(
    caller who, host_context const& ctx, layout const& layout, send_plan const& plan, int shard,
    std::span<mask_word> mask, topk_options const& options, block_scratch const& blocks,
    void const* self, void (*rank)(void const*, layout::selection_group const&, topk_task const&)) {
  std::ranges::fill(layout.block_length() == 1 ? mask : blocks.mask, mask_word{0});
  select_groups(
      who, ctx, layout, plan, shard, mask, options, blocks,
      [&](auto const& group, topk_task const& task) { rank(self, group, task); },
      [&](index_range range, bool bit) {
        if (bit) set_range(mask, range);
      });
}

}  // namespace detail

//! Scratch bytes for any shard of the layout and any number of threads: a quarter of a byte per
//! element of the longest shard and about 130 kB, or less if that has fewer than 2^13 elements. The
//! .cuh has the one for a cuda_context. Block top-k adds about 4 bytes per block.
//! @param layout  the one that partitioned_topk_mask will get
template <execution_context Context = host_context>
SCAPE_NOINLINE std::size_t partitioned_topk_mask_bytes(layout const& layout) {
  static_assert(std::same_as<Context, host_context>, "include <scape/partitioned_topk_mask.cuh>");
  return detail::topk::scratch_bytes(layout.max_shard_size()) +
         detail::block_scratch::bytes(layout);
}

//! Fills `mask`, the words of one shard: every bit of spans with policy `always`, none of `frozen`
//! ones, and plan.group_k bits of every other selection group. Those are where |statistic(i)| is
//! largest; of equal magnitudes (+0 and -0, or two NaNs) the lower index goes first. The
//! result is the same for every number of threads, instruction set and hint. With
//! layout_options::block_length, blocks compete by the mean magnitude of their elements.
//!
//! @param ctx        scratch: partitioned_topk_mask_bytes(layout); the call blocks until done
//! @param layout     defines the shard's elements and its selection groups
//! @param plan       from layout.plan(): how many elements to select in each group
//! @param shard      in [0, layout.shards()); usually this rank
//! @param statistic  float of a shard-relative index, the same each time it is asked and on every
//!                   thread: once or twice per element as a rule. Must not throw. Never asked for
//!                   elements of other than sparse spans. If it has a host member
//!                   for_group(k, length), each selection group is ranked by that call's result
//! @param mask       output: layout.words_per_shard() words
//! @param options    elements to avoid, hints from the last call, and where a NaN ranks
//! Throws argument_error before anything is changed, also if mask, exclude, hints or scratch
//! overlap.
template <class F>
void partitioned_topk_mask(host_context const& ctx, layout const& layout, send_plan const& plan,
                           int shard, F const& statistic, std::span<mask_word> mask,
                           topk_options const& options = {}) {
  constexpr auto op = "partitioned_topk_mask";
  detail::expect_selection(op, layout, plan, shard, mask, options);
  detail::expect_selection_memory(op, ctx.scratch, partitioned_topk_mask_bytes(layout), mask,
                                  options);

  arena memory(ctx.scratch, op);
  detail::block_scratch const blocks(layout, memory);
  auto const inner = detail::with_scratch(ctx, memory);
  auto const select = [&](auto const& ranking, detail::topk_task const& t) {
    auto const& ranked = detail::topk::shared_if<detail::topk::shares_selection<F>>(ranking);
    detail::topk::selection(inner, t.ranges, t.length, t.exclude, ranked, t.k, t.mask,
                            options.nan == nan_policy::last)
        .run(t.hint);
  };
  auto const rank = [&](layout::selection_group const& group, detail::topk_task const& task) {
    detail::rank_group(op, ctx, layout, group, task, detail::checked_score(statistic), blocks,
                       select);
  };
  detail::select_on_host(
      op, ctx, layout, plan, shard, mask, options, blocks, &rank,
      [](void const* self, layout::selection_group const& group, detail::topk_task const& task) {
        (*static_cast<decltype(rank)*>(self))(group, task);
      });
}

}  // namespace scape
