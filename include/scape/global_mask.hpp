// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Helpers for using a custom mask with the sparse collectives. A global mask covers all shards,
//! and pads each to layout.words_per_shard() words. A bit's position therefore equals its element's
//! flat index only if no shard needs padding. On invalid arguments, all functions throw
//! argument_error before they change anything. For CUDA, include global_mask.cuh.

#include <concepts>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>

#include <scape/concepts.hpp>
#include <scape/detail/arithmetic/masked_shards.hpp>
#include <scape/detail/arithmetic/replica.hpp>
#include <scape/detail/host/mask_index.hpp>
#include <scape/detail/host/runtime.hpp>
#include <scape/layout.hpp>
#include <scape/packed_bitmask.hpp>

namespace scape {

namespace detail {

template <class Predicate>
struct shard_predicate {
  Predicate predicate;
  std::int64_t begin;
  std::int64_t length;
#if defined(__NVCC__)
#pragma nv_exec_check_disable  // the predicate runs on one side only
#endif
  SCAPE_HOST_DEVICE bool operator()(std::int64_t i) const {
    return i < length && predicate(begin + i);
  }
};

//! Calls pack(bits, predicate, words) for each shard's block of the mask.
template <class Predicate, class Pack>
void pack_blocks(layout const& layout, Predicate const& predicate, std::span<mask_word> mask,
                 Pack const& pack) {
  expect_global_mask("pack_global_mask", layout, mask);
  auto const words = static_cast<std::size_t>(layout.words_per_shard());
  for (int p = 0; p < layout.shards(); ++p) {
    pack(layout.words_per_shard() * mask_word_bits,
         shard_predicate<Predicate>{predicate, layout.begin(p), layout.shard_size(p)},
         mask.subspan(static_cast<std::size_t>(p) * words, words));
  }
}

}  // namespace detail

//! Sets the bit of flat index i to predicate(i). `mask` has layout.mask_words() words. Needs no
//! scratch memory. The collectives refuse a mask that selects frozen elements.
template <std::predicate<std::int64_t> Predicate>
void pack_global_mask(host_context const& ctx, layout const& layout, Predicate const& predicate,
                      std::span<mask_word> mask) {
  detail::pack_blocks(layout, std::cref(predicate), mask,
                      [&](std::int64_t n, auto const& bit, auto words) {
                        packed_bitmask::pack_if(ctx, n, bit, words);
                      });
}

//! Counts the set bits of a global mask and returns the matching send_plan. Allocates the plan and
//! needs no scratch memory. Throws argument_error if a padding bit is set.
[[nodiscard]] inline send_plan plan_from_mask(host_context const& ctx, layout const& layout,
                                              std::span<mask_word const> mask) {
  constexpr auto who = "plan_from_mask";
  detail::expect_global_mask(who, layout, mask);
  auto plan = layout.plan(0);
  detail::count_into_plan(layout, mask, plan);
  auto const shards = detail::indexed(who, ctx, {&layout, 0, plan.counts, mask.data()});
  auto k = plan.group_k.begin();
  for (int p = 0; p < layout.shards(); ++p) {
    std::span const block(shards.block(p), static_cast<std::size_t>(shards.words()));
    for (auto const& group : layout.groups(p)) {
      *k = 0;
      for (auto const& range : group.ranges) *k += detail::count_bits(block, range);
      ++k;
    }
  }
  return plan;
}

//! Writes packed values, such as the sums of sparse_all_reduce, to the selected elements of a dense
//! vector. Other elements are not touched.
//!
//! @param values  plan.total() elements
//! @param dense   layout.size() elements
//! @param ctx     scratch: none on the host; on CUDA that of any collective with this layout
template <execution_context Context = host_context, class Dense>
void scatter_selected(Context const& ctx, layout const& layout, send_plan const& plan,
                      context_span<Context, mask_word const> mask,
                      context_span<Context, float const> values, Dense&& dense) {
  using detail::named_buffer;
  detail::caller const who = "scatter_selected";
  auto const out = detail::written_reals<Context>(dense);
  auto const shards = detail::all_shards(who, layout, plan, mask);
  detail::runtime<Context>::expect_usable(who, ctx);
  detail::expect_equal(who, "the number of values", std::ssize(values), plan.total(),
                       "as the plan says");
  detail::expect_equal(who, "the length of the dense vector", std::ssize(out), layout.size());
  named_buffer const written("the dense vector", out), scratch("the scratch memory", ctx.scratch);
  named_buffer const packed("values", values), bits("the mask", mask);
  detail::expect_disjoint(who, {written, scratch}, {packed, bits});
  for_each_selected(
      who, ctx, detail::indexed(who, ctx, shards),
      detail::scatter_element<detail::real_of<Dense>, float>{out.data(), values.data()});
}

}  // namespace scape
