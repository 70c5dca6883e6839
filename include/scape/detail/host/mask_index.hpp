// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Validates a mask on the host, and walks over the elements that it selects.

#include <algorithm>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <span>
#include <type_traits>

#include <scape/context/host.hpp>
#include <scape/detail/arithmetic/mask_ranges.hpp>
#include <scape/detail/arithmetic/masked_shards.hpp>
#include <scape/detail/arithmetic/message_set.hpp>
#include <scape/detail/arithmetic/verdict.hpp>
#include <scape/detail/base/backend.hpp>
#include <scape/detail/host/windows.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

template <>
struct mask_index<host_context> {
  //! Returns the scratch bytes that build() and check() together need for the given number of
  //! shards.
  static std::size_t bytes(layout const&, int) noexcept { return 0; }

  //! Builds the prefix sums of set bits that later passes over the shards use. The host needs none,
  //! because its passes count bits as they go.
  static void build(caller, host_context const&, masked_shards&, arena&) noexcept {}

  //! Throws argument_error unless each shard's mask has the expected number of set bits, none of
  //! them on a frozen element or past the shard's end. Initializes `outcome` if it is not null.
  SCAPE_NOINLINE static void check(caller who, host_context const&, masked_shards& shards, arena&,
                                   verdict* outcome = nullptr) {
    std::uint64_t fingerprint = 0;
    auto const words = shards.words();
    for (int s = 0; s < shards.size(); ++s) {
      auto const* const block = shards.block(s);
      auto const* const trained = shards.trained_block(s);
      auto const length = shards.length(s);
      std::int64_t count = 0;
      for (std::int64_t w = 0; w < words; ++w) {
        if (auto const stray = block[w] & ~allowed_bits(trained, w, length); stray != 0) {
          throw_fault(who, {fault_kind::stray_bit, shards.first + s,
                            w * mask_word_bits + std::countr_zero(stray), length});
        }
        count += std::popcount(block[w]);
        if (outcome != nullptr) fingerprint += hash_word(block[w], s * words + w);
      }
      if (count != shards.count(s)) {
        throw_fault(who, {fault_kind::bit_count, shards.first + s, count, shards.count(s)});
      }
    }
    if (outcome != nullptr) *outcome = {.who = who, .fingerprint = fingerprint};
  }

  //! Throws the error recorded in `outcome`, if there is one.
  static void report(verdict const* outcome) {
    if (outcome->failed) throw_fault(outcome->who, outcome->first);
  }

  //! Fills `trained` with a bitmask of the elements of `shards` that are not frozen.
  static void mark_trained(caller, host_context const&, masked_shards const& shards,
                           std::span<mask_word> trained) {
    std::ranges::fill(trained, mask_word{0});
    for_each_trained_range(shards, [&](index_range bits) { set_range(trained, bits); });
  }
};

//! Calls f(first, last) for each contiguous range of the window's elements that are not frozen.
template <class F>
SCAPE_ALWAYS_INLINE void for_each_trained(window const& w, mask_word const* trained, F const& f) {
  auto const end = w.begin + w.length;
  if (trained == nullptr) return f(w.begin, end);
  for (auto i = w.begin; i < end; i += mask_word_bits) {
    for (auto word = trained[i / mask_word_bits]; word != 0;) {
      auto const first = std::countr_zero(word), last = first + std::countr_one(word >> first);
      f(i + first, i + last);
      word &= ~lanes_of(0, first, last);
    }
  }
}

//! Calls f(window) for each window of shard s. If `functor` has a member `dense`, the selected
//! elements of that array are prefetched.
template <class Functor, class F>
void for_each_window(host_context const& ctx, masked_shards const& shards, int s,
                     Functor const& functor, F const& f) {
  windows const all(ctx, shards.block(s), shards.length(s));
  if constexpr (requires { functor.dense; }) {
    all.for_each(f, functor.dense + shards.begin(s));
  } else {
    all.for_each(f);
  }
}

//! Whether vectorized simd::compress() and simd::expand_add() are available for Dense, a pointer or
//! a tensor_view.
template <class Dense>
concept permutable = (std::is_same_v<pointee<Dense>, float>)&&simd::permutes_lanes;

//! Whether to use simd::compress() and simd::expand_add() for shard s. They access every element of
//! a window, so the mask must be dense enough to touch most cache lines anyway, and the windows
//! that they handle must have no frozen element.
template <permutable Dense>
[[nodiscard]] bool pays_to_permute(masked_shards const& shards, int s) noexcept {
  auto const ranges = shards.layout->group_ranges(shards.first + s);
  auto const is_frozen = [](layout::group_range const& range) { return range.frozen; };
  return shards.layout->block_length() == 1 && shards.count(s) > shards.length(s) / 16 &&
         shards.count(s) < shards.length(s) &&
         (is_tensor_view<Dense> || std::none_of(ranges.begin(), ranges.end(), is_frozen));
}

//! Calls selected(element, packed index) for every element whose bit is set.
template <class Selected>
void for_each_selected(caller, host_context const& ctx, masked_shards const& shards,
                       Selected const& selected) {
  if (is_skipped(shards.skip)) return;
  for_each_message(shards, no_messages, [&](shard_message const& m) {
    for_each_window(ctx, shards, m.shard, selected, [&](window const& w) {
      auto const begin = shards.begin(m.shard), packed = m.packed + w.packed;
      w.for_each_set([&](std::int64_t i, std::int64_t r) { selected(begin + i, packed + r); });
    });
  });
}

//! Copies the elements that one shard's mask selects from `dense`, a pointer or a tensor_view, into
//! the contiguous array `packed`.
template <class Dense>
void gather_selected(caller, host_context const& ctx, masked_shards const& shard,
                     Dense const& dense, pointee<Dense>* packed) {
  auto const copy = [&](window const& w) {
    alignas(64) window_values<pointee<Dense>> room;
    if (w.count > 0) std::copy_n(w.load<pointee<Dense>>(dense, room), w.count, packed + w.packed);
  };
  windows const all(ctx, shard.mask, shard.length(0));
  if constexpr (permutable<Dense>) {
    auto const compress = [&](window const& w, float const* from) {
      alignas(64) float room[window_length + vector_lanes];
      simd::compress(w.words, from, room);
      std::copy_n(room, w.count, packed + w.packed);
    };
    if (pays_to_permute<Dense>(shard, 0)) return all.for_each_whole(dense, compress, copy);
  }
  all.for_each(copy, dense);
}

//! Calls f(shard, address of the bytes after its message) for every shard.
template <class F>
void for_each_trailer(caller, host_context const&, masked_shards const& shards,
                      message_set const& messages, F const& f) {
  for_each_message(shards, messages,
                   [&](shard_message const& m) { f(m.shard, m.data + m.shape.bytes()); });
}

//! Splits the window's selected values by the layout's groups, and calls f(group range, first,
//! last) for each part. `first` and `last` index the selected values.
template <class F>
void for_each_group(window const& w, std::span<layout::group_range const> ranges, F const& f) {
  auto range = std::partition_point(ranges.begin(), ranges.end(),
                                    [&](auto const& r) { return r.range.end <= w.begin; });
  for (std::int64_t first = 0; first < w.count; ++range) {
    auto const end = std::min(range->range.end - w.begin, w.length);
    auto const last = end == w.length ? w.count : w.rank(end);
    if (last > first) f(*range, first, last == w.count ? w.lanes() : last);
    first = last;
  }
}

}  // namespace scape::detail
