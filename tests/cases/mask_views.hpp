// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Operations on bitmask views, nan_policy and the overlap checks, on every context.

#include <doctest/doctest.h>

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <functional>
#include <limits>
#include <span>
#include <vector>

#include <scape/packed_bitmask.hpp>
#include <scape/partitioned_topk_mask.hpp>

#include "support/raises.hpp"
#include "support/reference_bitmask.hpp"

namespace scape::testing {

namespace bits = packed_bitmask;
inline constexpr std::size_t ample_scratch = 1 << 19;

template <class Backend, class T>
auto in_backend(std::vector<T> const& values) {
  return typename Backend::template vector<T>(values.begin(), values.end());
}

//! The words of a mask with all bits past the last element set, which views must ignore.
template <class Backend>
auto with_dirty_tail(std::vector<bool> mask) {
  mask.resize(at(mask_words(std::ssize(mask)) * mask_word_bits), true);
  return in_backend<Backend>(packed(mask));
}

template <class Backend>
void check_mask_algebra(std::int64_t n) {
  auto const x = make_mask("0.5", n), y = make_mask("alternating", n);
  auto const second = with_dirty_tail<Backend>(y);
  const_bitmask_view const b(second, n);
  auto const gives = [&](auto const& call, auto const& bit) {
    auto words = with_dirty_tail<Backend>(x);
    Backend::run(0, [&](auto const& ctx) { call(ctx, bitmask_view(words, n)); });
    return same_bits(words,
                     packed(make_vector(n, [&](auto i) { return bit(x[at(i)], y[at(i)]); })));
  };
  CHECK(gives([&](auto& ctx, auto a) { bits::bit_and(ctx, a, b, a); }, std::logical_and<>()));
  CHECK(gives([&](auto& ctx, auto a) { bits::bit_or(ctx, a, b, a); }, std::logical_or<>()));
  CHECK(gives([&](auto& ctx, auto a) { bits::bit_xor(ctx, b, a, a); }, std::not_equal_to<>()));
  CHECK(gives([&](auto& ctx, auto a) { bits::and_not(ctx, a, b, a); }, std::greater<>()));
}

template <class Backend>
void check_mask_conversions(std::int64_t n) {
  auto const flags = make_mask("0.5", n);
  auto const elements = set_elements(flags);
  auto const words = with_dirty_tail<Backend>(flags);
  const_bitmask_view const mask(words, n);
  auto const iota = in_backend<Backend>(make_vector(n, [](auto i) { return i; }));
  typename Backend::template vector<std::int64_t> indices(elements.size()),
      gathered(elements.size()), scattered(at(n), -1), count(1);
  Backend::run(ample_scratch, [&](auto const& ctx) {
    bits::unpack_indices(ctx, mask, std::span(indices));
    if constexpr (Backend::cuda) {
      bits::count(ctx, mask, &count[0]);
    } else {
      count[0] = bits::count(ctx, mask);
    }
    bits::gather(ctx, mask, iota, std::span(gathered));
    bits::scatter(ctx, mask, gathered, std::span(scattered));
  });
  CHECK(count[0] == std::ssize(elements));
  CHECK(same_bits(indices, elements));
  CHECK(same_bits(gathered, elements));
  CHECK(same_bits(scattered, make_vector(n, [&](auto i) { return flags[at(i)] ? i : -1; })));
}

template <class Backend>
void check_mask_views() {
  for (std::int64_t const n : {0, 1, 63, 64, 65, Backend::cuda ? 1301 : 100003}) {
    CAPTURE(n);
    check_mask_algebra<Backend>(n);
    check_mask_conversions<Backend>(n);
  }
}

struct stored_score {
  float const* scores;
  SCAPE_HOST_DEVICE float operator()(std::int64_t i) const { return scores[i]; }
};

template <class Backend>
void check_nan_last() {
  using limits = std::numeric_limits<float>;
  float const values[] = {limits::quiet_NaN(), -limits::infinity(), 0, limits::denorm_min(),
                          limits::max()};
  for (std::int64_t const n : {100, 20011}) {  // collected whole, and sampled
    auto const scores = in_backend<Backend>(make_vector(n, [&](auto i) { return values[i % 5]; }));
    auto order = make_vector(n, [](auto i) { return at(i); });
    std::ranges::stable_sort(order, std::greater<>(), [&](std::size_t i) {
      return std::isnan(scores[i]) ? -1.0F : std::fabs(scores[i]);
    });
    layout const shape(n, 1);
    typename Backend::template vector<topk_hint> hints(1);
    for (double const density : {0.1, 0.7, 0.9}) {  // ends among infinities, zeros and NaNs
      auto const plan = shape.plan(density);
      std::vector<bool> want(at(n));
      for (auto const i : std::span(order).first(at(plan.group_k[0]))) want[i] = true;
      typename Backend::template vector<mask_word> mask(at(shape.words_per_shard()));
      Backend::run(ample_scratch, [&](auto const& ctx) {
        partitioned_topk_mask(ctx, shape, plan, 0, stored_score{scores.data()}, mask,
                              {.hints = hints, .nan = nan_policy::last});
      });
      CHECK(same_bits(mask, packed(want)));
    }
  }
}

template <class Backend>
void check_mask_overlaps() {
  typename Backend::template vector<mask_word> words(3, 1);
  typename Backend::template vector<std::int64_t> values(128);
  typename Backend::template vector<float> const scores(128);
  bitmask_view const mask(words, 128), shifted{std::span(words).subspan(1), 128};
  auto const all = std::span(values);
  std::span const as_indices(reinterpret_cast<std::int64_t*>(words.data()), 2);
  layout const shape(128, 1);
  auto const refused = [](auto const& call) { return rejects(call, {"overlaps"}); };
  Backend::run(ample_scratch, [&](auto const& ctx) {
    auto const check_moves = [&](auto form) {
      CHECK(refused([&] { bits::gather(ctx, form, all, all.last(2)); }));
      CHECK(refused([&] { bits::gather(ctx, form, all, as_indices); }));
      CHECK(refused([&] { bits::scatter(ctx, form, all.first(2), all); }));
      CHECK(refused([&] { bits::unpack_indices(ctx, form, as_indices); }));
    };
    check_moves(mask);
    check_moves(mask.words);
    CHECK(refused([&] { bits::bit_or(ctx, mask, mask, shifted); }));
    auto const select_into = [&](std::span<mask_word> out) {
      partitioned_topk_mask(ctx, shape, shape.plan(0.5), 0, stored_score{scores.data()}, out,
                            {.exclude = mask.words});
    };
    std::span<mask_word> const in_scratch(reinterpret_cast<mask_word*>(ctx.scratch.data()), 2);
    CHECK(refused([&] { select_into(mask.words); }));
    CHECK(refused([&] { select_into(in_scratch); }));
    if (Backend::cuda) CHECK(refused([&] { bits::unpack_indices(ctx, in_scratch, all); }));
  });
  CHECK(same_bits(words, std::vector<mask_word>(3, 1)));
}

}  // namespace scape::testing
