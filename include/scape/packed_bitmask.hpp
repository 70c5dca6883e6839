// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Masks of one bit per element, as the selection makes them: bit i of word w is element 64 w + i,
//! and bits past the last element are 0. A mask is a span of words, or a bitmask_view, which also
//! knows its number of elements and ignores the bits past them. An output that overlaps an input is
//! refused.
//!
//! Every function takes a context first, checks its arguments before it writes anything
//! (argument_error), needs no scratch memory and returns when done. With a pool in the context,
//! functions of the caller are called from several threads at once, each for elements of its own,
//! and must not throw.

#include <algorithm>
#include <atomic>
#include <bit>
#include <concepts>
#include <cstdint>
#include <cstring>
#include <limits>
#include <ranges>
#include <span>
#include <type_traits>
#include <utility>

#include <scape/bitmask/algebra.hpp>
#include <scape/bitmask/view.hpp>
#include <scape/config.hpp>
#include <scape/context/host.hpp>
#include <scape/detail/arithmetic/mask_ranges.hpp>
#include <scape/detail/base/overlap.hpp>
#include <scape/detail/host/windows.hpp>
#include <scape/error.hpp>

namespace scape {
namespace detail {

inline void expect_mask(caller who, std::span<mask_word const> mask, std::int64_t n) {
  expect_equal(who, "the number of words of the mask", std::ssize(mask), mask_words(n));
}

template <std::integral Index>
void expect_index_type(caller who, std::span<mask_word const> mask) {
  expect(std::cmp_less_equal(mask.size(), std::numeric_limits<Index>::max() / mask_word_bits + 1),
         who, "the index type is too small for the mask");
}

template <std::integral Index>
void expect_index_type(const_bitmask_view mask) {
  expect(std::cmp_less_equal(mask.size, std::numeric_limits<Index>::max()),
         "packed_bitmask::unpack_indices", "the index type is too small for the mask");
}

//! The words of a view that have no bits past the last element.
inline std::span<mask_word const> whole_words(const_bitmask_view mask) noexcept {
  return mask.words.first(static_cast<std::size_t>(mask.size / mask_word_bits));
}
//! The remaining bits; 0 if there are none.
inline mask_word partial_word(const_bitmask_view mask) noexcept {
  auto const lanes = lanes_of(mask.size / mask_word_bits, 0, mask.size);
  return lanes == 0 ? 0 : mask.words.back() & lanes;
}

//! Bit i of the result: flags[i], which is 0 or 1, for i < 64.
SCAPE_ALWAYS_INLINE mask_word pack_flags(std::uint8_t const* flags) noexcept {
  mask_word word = 0;
  for (int i = 0; i < mask_word_bits; i += 8) {
    std::uint64_t eight = 0;
    std::memcpy(&eight, flags + i, sizeof(eight));
    word |= (eight * 0x0102040810204080) >> 56 << i;
  }
  return word;
}

}  // namespace detail

namespace packed_bitmask {

//! Sets bit i to predicate(i), for i < n.
//! @param ctx        the threads to run on
//! @param n          the number of elements
//! @param predicate  called once for each index
//! @param mask       output: mask_words(n) words, or a view of n elements
template <std::predicate<std::int64_t> Predicate>
void pack_if(host_context const& ctx, std::int64_t n, Predicate const& predicate,
             std::span<mask_word> mask) {
  detail::expect_mask("packed_bitmask::pack_if", mask, n);
  ctx.parallel(n, [&](int part, int parts) {
    auto const [first, last] = detail::part_of(std::ssize(mask), part, parts);
    for (auto w = first; w < last; ++w) {
      auto const begin = w * mask_word_bits;
      std::uint8_t flags[mask_word_bits] = {};  // evaluated apart, so that it vectorises
      if (begin + mask_word_bits <= n) {
        for (int i = 0; i < mask_word_bits; ++i) flags[i] = predicate(begin + i) ? 1 : 0;
      } else {
        for (auto i = begin; i < n; ++i) flags[i - begin] = predicate(i) ? 1 : 0;
      }
      mask[static_cast<std::size_t>(w)] = detail::pack_flags(flags);
    }
  });
}

//! Sets bit i to predicate(values[i]).
//! @param ctx        the threads to run on
//! @param values     a contiguous range of n elements
//! @param predicate  called once for each value
//! @param mask       output: mask_words(n) words, or a view of n elements
template <std::ranges::contiguous_range Values,
          std::predicate<std::ranges::range_value_t<Values> const&> Predicate>
void pack_if(host_context const& ctx, Values const& values, Predicate const& predicate,
             std::span<mask_word> mask) {
  std::span const v(values);
  detail::expect_disjoint("packed_bitmask::pack_if", {{"the mask", mask}}, {{"the input", v}});
  pack_if(
      ctx, std::ssize(v), [&, first = v.data()](std::int64_t i) { return predicate(first[i]); },
      mask);
}

//! Returns the number of set bits.
//! @param ctx   the threads to run on
//! @param mask  of any length
[[nodiscard]] inline std::int64_t count(host_context const& ctx, std::span<mask_word const> mask) {
  std::atomic<std::int64_t> sum = 0;
  ctx.parallel(std::ssize(mask) * mask_word_bits, [&](int part, int parts) {
    auto const [first, last] = detail::part_of(std::ssize(mask), part, parts);
    sum += detail::count_bits(
        mask.subspan(static_cast<std::size_t>(first), static_cast<std::size_t>(last - first)));
  });
  return sum;
}

//! Calls f(element, r) for the r-th set bit, for all r; in order on each thread.
//! @param ctx   the threads to run on
//! @param mask  of any length
//! @param f     takes two std::int64_t; r counts from 0
template <std::invocable<std::int64_t, std::int64_t> F>
void for_each_set(host_context const& ctx, std::span<mask_word const> mask, F const& f) {
  detail::windows(ctx, mask.data(), std::ssize(mask) * mask_word_bits, false)
      .for_each([&](detail::window const& w) {
        for (std::int64_t r = 0; r < w.count; ++r) {
          f(w.begin + (w.dense() ? r : w.at[r]), w.place + r);
        }
      });
}

//! Writes the indices of the set bits in rising order.
//! @param ctx      the threads to run on
//! @param mask     all its indices must fit in an Index
//! @param indices  output: exactly count(ctx, mask) elements
template <std::integral Index>
void unpack_indices(host_context const& ctx, std::span<mask_word const> mask,
                    std::span<Index> indices) {
  constexpr auto op = "packed_bitmask::unpack_indices";
  detail::expect_index_type<Index>(op, mask);
  detail::expect_disjoint(op, {{"the output", indices}}, {{"the mask", mask}});
  detail::expect_equal(op, "the number of indices", std::ssize(indices), count(ctx, mask));
  for_each_set(ctx, mask, [out = indices.data()](std::int64_t element, std::int64_t r) {
    out[r] = static_cast<Index>(element);
  });
}

}  // namespace packed_bitmask

namespace detail {

//! The windows of a mask, once `values` is one for each of its bits.
inline windows windows_of(caller who, host_context const& ctx, std::span<mask_word const> mask,
                          std::int64_t n, std::int64_t values) {
  expect_mask(who, mask, n);
  expect(mask.empty() || (mask.back() & ~lanes_of(std::ssize(mask) - 1, 0, n)) == 0, who,
         "bits past the last element are set");
  expect_equal(who, "the number of values", values, packed_bitmask::count(ctx, mask),
               "give one per set bit");
  return {ctx, mask.data(), n, false};
}

}  // namespace detail

namespace packed_bitmask {

//! out[r] = in[i], with i the r-th set bit. Only memory near set bits is read.
//! @param ctx   the threads to run on
//! @param mask  mask_words(n) words, or a view of n elements
//! @param in    n values
//! @param out   output: exactly count(ctx, mask) values
template <class T>
requires std::is_trivially_copyable_v<T>
void gather(host_context const& ctx, std::span<mask_word const> mask,
            std::span<std::type_identity_t<T> const> in, std::span<T> out) {
  detail::expect_disjoint("packed_bitmask::gather", {{"the output", out}},
                          {{"the input", in}, {"the mask", mask}});
  detail::windows_of("packed_bitmask::gather", ctx, mask, std::ssize(in), std::ssize(out))
      .for_each(
          [&](detail::window const& w) {
            auto* const to = out.data() + w.place;
            auto const* const from = w.compress(in.data(), to);
            if (from != to) std::copy_n(from, w.count, to);
          },
          in.data());
}

//! out[i] = in[r], with i the r-th set bit; other elements of `out` are not touched.
//! @param ctx   the threads to run on
//! @param mask  mask_words(n) words, or a view of n elements
//! @param in    exactly count(ctx, mask) values
//! @param out   output: n values
template <class T>
requires std::is_trivially_copyable_v<T>
void scatter(host_context const& ctx, std::span<mask_word const> mask,
             std::span<std::type_identity_t<T> const> in, std::span<T> out) {
  detail::expect_disjoint("packed_bitmask::scatter", {{"the output", out}},
                          {{"the input", in}, {"the mask", mask}});
  detail::windows_of("packed_bitmask::scatter", ctx, mask, std::ssize(out), std::ssize(in))
      .for_each([&](detail::window const& w) { w.expand(in.data() + w.place, out.data()); });
}

// Operations on views.

//! @copydoc pack_if(host_context const&, std::int64_t, Predicate const&, std::span<mask_word>)
template <std::predicate<std::int64_t> Predicate>
void pack_if(host_context const& ctx, std::int64_t n, Predicate const& predicate,
             bitmask_view mask) {
  detail::expect_equal("packed_bitmask::pack_if", "the size of the mask", mask.size, n);
  pack_if(ctx, n, predicate, mask.words);
}

//! @copydoc pack_if(host_context const&, Values const&, Predicate const&, std::span<mask_word>)
template <std::ranges::contiguous_range Values,
          std::predicate<std::ranges::range_value_t<Values> const&> Predicate>
void pack_if(host_context const& ctx, Values const& values, Predicate const& predicate,
             bitmask_view mask) {
  std::span const v(values);
  detail::expect_equal("packed_bitmask::pack_if", "the size of the mask", mask.size, std::ssize(v));
  pack_if(ctx, v, predicate, mask.words);
}

//! @copydoc count(host_context const&, std::span<mask_word const>)
[[nodiscard]] inline std::int64_t count(host_context const& ctx, const_bitmask_view mask) {
  return count(ctx, detail::whole_words(mask)) + std::popcount(detail::partial_word(mask));
}

//! @copydoc for_each_set(host_context const&, std::span<mask_word const>, F const&)
template <std::invocable<std::int64_t, std::int64_t> F>
void for_each_set(host_context const& ctx, const_bitmask_view mask, F const& f) {
  for_each_set(ctx, mask.words, [&](std::int64_t element, std::int64_t r) {
    if (element < mask.size) f(element, r);
  });
}

//! @copydoc unpack_indices(host_context const&, std::span<mask_word const>, std::span<Index>)
template <std::integral Index>
void unpack_indices(host_context const& ctx, const_bitmask_view mask, std::span<Index> indices) {
  constexpr auto op = "packed_bitmask::unpack_indices";
  detail::expect_index_type<Index>(mask);
  detail::expect_disjoint(op, {{"the output", indices}}, {{"the mask", mask.words}});
  detail::expect_equal(op, "the number of indices", std::ssize(indices), count(ctx, mask));
  for_each_set(ctx, mask, [out = indices.data()](std::int64_t element, std::int64_t r) {
    out[r] = static_cast<Index>(element);
  });
}

//! @param ctx, mask, in, out  as for gather() on words; `in` has mask.size values
template <class T>
requires std::is_trivially_copyable_v<T>
void gather(host_context const& ctx, const_bitmask_view mask,
            std::span<std::type_identity_t<T> const> in, std::span<T> out) {
  constexpr auto op = "packed_bitmask::gather";
  detail::expect_equal(op, "the length of the input", std::ssize(in), mask.size);
  detail::expect_disjoint(op, {{"the output", out}}, {{"the input", in}, {"the mask", mask.words}});
  detail::expect_equal(op, "the length of the output", std::ssize(out), count(ctx, mask),
                       "it takes one value per set bit");
  for_each_set(ctx, mask, [from = in.data(), to = out.data()](std::int64_t i, std::int64_t r) {
    to[r] = from[i];
  });
}

//! @param ctx, mask, in, out  as for scatter() on words; `out` has mask.size values
template <class T>
requires std::is_trivially_copyable_v<T>
void scatter(host_context const& ctx, const_bitmask_view mask,
             std::span<std::type_identity_t<T> const> in, std::span<T> out) {
  constexpr auto op = "packed_bitmask::scatter";
  detail::expect_equal(op, "the length of the output", std::ssize(out), mask.size);
  detail::expect_disjoint(op, {{"the output", out}}, {{"the input", in}, {"the mask", mask.words}});
  detail::expect_equal(op, "the length of the input", std::ssize(in), count(ctx, mask),
                       "it gives one value per set bit");
  for_each_set(ctx, mask, [from = in.data(), to = out.data()](std::int64_t i, std::int64_t r) {
    to[i] = from[r];
  });
}

}  // namespace packed_bitmask
}  // namespace scape
