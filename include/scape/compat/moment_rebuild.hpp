// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! single_buffer_moment_rebuild with the signature and the formula of 0.2a.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <algorithm>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/compat/rebuild_scalars.hpp>
#include <scape/concepts.hpp>
#include <scape/detail/host/mask_index.hpp>
#include <scape/detail/host/runtime.hpp>
#include <scape/detail/mask/masked_shards.hpp>
#include <scape/detail/update/staleness.hpp>
#include <scape/detail/update/update.hpp>
#include <scape/moment_state.hpp>

namespace scape {

namespace detail {

//! Consecutive ranges of a shard with their scales, few enough to pass to a kernel by value.
struct scale_table {
  static constexpr std::size_t capacity = 24;
  layout::scale_range ranges[capacity];
  std::size_t count;

  //! The range of element i; null if the table has none.
  [[nodiscard]] SCAPE_HOST_DEVICE layout::scale_range const* find(std::int64_t i) const noexcept {
    if (i < ranges[0].range.begin || i >= ranges[count - 1].range.end) return nullptr;
    auto const* found = ranges;
    while (found->range.end <= i) ++found;
    return found;
  }
};

//! Called for the elements of the table, counted from its first.
struct age_and_decay {
  scale_table scales;
  owned_state own;
  mask_word const* mask;
  bool decays;
  float beta1;
  SCAPE_HOST_DEVICE void operator()(std::int64_t offset) const noexcept {
    auto const i = scales.ranges[0].range.begin + offset;
    own.age[i] = older(own.age[i], 1.0F);
    if (!decays || (mask[i / mask_word_bits] >> (i % mask_word_bits) & 1) != 0) return;
    auto const* const scale = scales.find(i);
    if (scale != nullptr && !scale->frozen) own.m[i] *= beta1;
  }
};

template <class Rule, class Wire>
struct rebuild_selected {
  scale_table scales;
  rebuild_scalars scalars;
  Wire const* sums;
  owned_state own;
  float* weights;
  SCAPE_HOST_DEVICE void operator()(std::int64_t i, std::int64_t r) const noexcept {
    auto const* const scale = scales.find(i);
    if (scale == nullptr || scale->frozen) return;
    auto c = scalars;
    c.learning_rate *= scale->lr_scale;
    c.weight_decay *= scale->decay_scale;
    float unused = 0;
    rebuild_element<Rule>(c, static_cast<float>(sums[r]), static_cast<float>(own.age[i]), own.m[i],
                          Rule::keeps_second_moment ? own.v[i] : unused, weights[i]);
    own.age[i] = 0;
  }
};

}  // namespace detail

//! Updates moments, ages and weights of `shard` where `mask` is set, by the formula at
//! detail::rebuild_element; the other coordinates age by one step. Rule needs `second_moment`.
//! Throws argument_error before anything is changed. The overloads with a rebuild_schedule compute
//! the update of sparse_optimizer, which converges better.
//!
//! @param mask     the shard's words_per_shard() words, without frozen elements
//! @param values   the reduced sums, one per set bit
//! @param weights  the shard's weights
//! @param ctx      scratch: single_buffer_moment_rebuild_bytes<Context>(layout)
template <class Rule, class Wire, execution_context Context = host_context>
SCAPE_DEPRECATED("use the overload with a rebuild_schedule")
void single_buffer_moment_rebuild(Context const& ctx, layout const& layout, int shard,
                                  std::span<mask_word const> mask, std::span<Wire const> values,
                                  rebuild_scalars const& scalars, unmasked_moment unmasked,
                                  moment_state state, std::span<float> weights) {
  using runtime = detail::runtime<Context>;
  detail::caller const who = "single_buffer_moment_rebuild";
  detail::named_buffer const sums("values", values);
  runtime::expect_usable(who, ctx);
  detail::expect_rebuild<Rule>(who, layout, shard, ctx, mask, sums, sums, state, weights, {});
  detail::expect(state.weight_residual.empty(), who,
                 "weight_residual needs the overload with a rebuild_schedule");
  auto scales = layout.scales(shard);
  if constexpr (std::same_as<Context, host_context>) {  // a device ignores these bits
    for (auto const& scale : scales) {
      if (!scale.frozen) continue;
      detail::expect_equal(who, "the number of bits of frozen elements",
                           detail::count_bits(mask, scale.range), 0);
    }
  }
  std::int64_t const count = std::ssize(values);
  detail::masked_shards own{&layout, shard, std::span(&count, 1), mask.data()};
  own = detail::indexed(who, ctx, own);

  detail::owned_state const arrays{state.m.data(), state.v.data(), state.age.data(), nullptr};
  while (!scales.empty()) {
    detail::scale_table table = {};
    table.count = std::min(scales.size(), std::size(table.ranges));
    std::copy_n(scales.begin(), table.count, table.ranges);
    auto const begin = scales.front().range.begin;
    runtime::for_each_index(
        who, ctx, scales[table.count - 1].range.end - begin,
        detail::age_and_decay{table, arrays, mask.data(), unmasked == unmasked_moment::decay,
                              scalars.beta1},
        own.skip);
    for_each_selected(who, ctx, own,
                      detail::rebuild_selected<Rule, Wire>{table, scalars, values.data(), arrays,
                                                           weights.data()});
    scales = scales.subspan(table.count);
  }
}

}  // namespace scape
