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
#include <scape/detail/host/topk.hpp>
#include <scape/detail/mask_ranges.hpp>
#include <scape/detail/masked_shards.hpp>
#include <scape/detail/overlap.hpp>
#include <scape/detail/scratch_lease.hpp>
#include <scape/detail/topk_key.hpp>
#include <scape/error.hpp>
#include <scape/layout.hpp>
#include <scape/workspace.hpp>

namespace scape {

//! Where a NaN ranks: before infinity, so that it is sent and seen, or after zero.
enum class nan_policy : std::uint8_t { first, last };

struct topk_options {
  //! Words of the shard; these elements are taken only if a group has fewer than k others, and
  //! then in index order.
  std::span<mask_word const> exclude = {};
  std::span<topk_hint> hints = {};  //!< one per selection group of the shard, or none
  nan_policy nan = nan_policy::first;
};

namespace detail {

//! The arguments of a selection, but for its scratch memory.
inline void expect_selection(caller who, layout const& layout, send_plan const& plan, int shard,
                             std::span<mask_word const> mask, topk_options const& options) {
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
    return "the plan has " + std::to_string(plan.group_k.size()) + " groups, at least " +
           std::to_string(first + groups.size()) + " are needed; use layout.plan()";
  });
  for (std::size_t g = 0; g < groups.size(); ++g) {
    auto const k = plan.group_k[first + g];
    expect(k >= 0 && k <= groups[g].length, who, [&] {
      return "k of group " + std::to_string(g) + " is " + std::to_string(k) + ", the group has " +
             std::to_string(groups[g].length) + " elements";
    });
  }
}

//! Checks that the scratch memory has `needed` bytes, and that no buffers of a selection overlap.
inline void expect_selection_memory(caller who, std::span<std::byte> scratch, std::size_t needed,
                                    std::span<mask_word> mask, topk_options const& options) {
  expect_scratch(who, scratch.size(), needed);
  scratch_lease::expect_free(who, scratch);
  expect_disjoint(who,
                  {{"the mask", mask},
                   {"options.hints", options.hints},
                   {"the scratch memory", scratch.first(needed)}},
                  {{"options.exclude", options.exclude}});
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

}  // namespace detail

//! Scratch bytes for any shard of the layout and any number of threads: a quarter of a byte per
//! element of the longest shard and about 130 kB, or less if that has fewer than 2^13 elements. The
//! .cuh has the one for a cuda_context.
template <execution_context Context = host_context>
std::size_t partitioned_topk_mask_bytes(layout const& layout) {
  static_assert(std::same_as<Context, host_context>, "include <scape/partitioned_topk_mask.cuh>");
  return detail::topk::scratch_bytes(layout.max_shard_size());
}

//! Fills `mask`, the words of one shard: every bit of spans with policy `always`, none of `frozen`
//! ones, and plan.group_k bits of every other selection group. Those are where |statistic(i)| is
//! largest; of equal magnitudes (+0 and -0, or two NaNs) the lower index goes first. The
//! result is the same for every number of threads, instruction set and hint.
//!
//! @param statistic  float of a shard-relative index, the same each time it is asked and on every
//!                   thread: once or twice per element as a rule. Must not throw. Never asked for
//!                   elements of other than sparse spans. If it has a host member
//!                   for_group(k, length), each selection group is ranked by that call's result
//! @param mask       layout.words_per_shard() words
//! @param ctx        scratch: partitioned_topk_mask_bytes(layout); blocks until done
//! Throws argument_error before anything is changed, also if mask, exclude, hints or scratch
//! overlap.
template <score F>
void partitioned_topk_mask(host_context const& ctx, layout const& layout, send_plan const& plan,
                           int shard, F const& statistic, std::span<mask_word> mask,
                           topk_options const& options = {}) {
  constexpr auto op = "partitioned_topk_mask";
  detail::expect_selection(op, layout, plan, shard, mask, options);
  detail::expect_selection_memory(op, ctx.scratch, partitioned_topk_mask_bytes(layout), mask,
                                  options);

  std::ranges::fill(mask, mask_word{0});
  auto const* const exclude = options.exclude.empty() ? nullptr : options.exclude.data();
  auto const groups = layout.groups(shard);
  for (std::size_t g = 0; g < groups.size(); ++g) {
    auto const& group = groups[g];
    auto const k = group.policy == span_policy::always
                       ? group.length
                       : plan.group_k[layout.first_group(shard) + g];
    if (k == group.length) {
      for (auto const& range : group.ranges) detail::set_range(mask, range);
    } else if (k > 0) {
      auto const& ranking = detail::statistic_of_group(statistic, k, group.length);
      detail::topk::selection(ctx, group.ranges, group.length, exclude, ranking, k, mask.data(),
                              options.nan == nan_policy::last)
          .run(options.hints.empty() ? nullptr : &options.hints[g]);
    }
  }
}

}  // namespace scape
