// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The one traversal of a shard under its mask: windows of 512 elements, which stay in the first
//! cache from one loop over them to the next.

#include <algorithm>
#include <array>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>

#include <scape/config.hpp>
#include <scape/context/host.hpp>
#include <scape/detail/base/tensor_view.hpp>
#include <scape/detail/host/simd.hpp>
#include <scape/wire.hpp>

namespace scape::detail {

//! Fetches 64 elements some way behind p, which need not exist: the hardware stops at every page.
template <class T>
SCAPE_ALWAYS_INLINE void prefetch_ahead(T const* p) noexcept {
  auto const address = reinterpret_cast<std::uintptr_t>(p) + 512 * sizeof(T);
  prefetch_word(reinterpret_cast<T const*>(address));
}

//! Prefetches a part of the window after the one at p. It need not exist.
template <int Part = 0, int Parts = 1, class T>
SCAPE_ALWAYS_INLINE void prefetch_next_window(T const* p) noexcept {
  constexpr std::size_t bytes = window_length * sizeof(T), share = bytes / Parts;
  auto const first = reinterpret_cast<std::uintptr_t>(p) + bytes + Part * share;
  for (std::size_t i = 0; i < share; i += 64) prefetch(reinterpret_cast<void const*>(first + i));
}

[[nodiscard]] inline std::int64_t count_set(std::span<mask_word const> words) noexcept {
  std::int64_t count = 0;
  for (auto const word : words) count += std::popcount(word);
  return count;
}

//! Room for the positions of a window's set bits, and for padding.
using bit_list = std::uint16_t[window_length + vector_lanes];

//! Lists the `count` set bits of up to a window of words.
inline void list_bits(std::span<mask_word const> words, std::int64_t count,
                      std::uint16_t* list) noexcept {
  if (count > 3 * std::ssize(words)) {  // the vector version takes as long for any count
    simd::list_bits(words, list);
  } else if (count > 0) {
    portable::list_bits(words, list);
  }
}

//! Elements of an octet, which one byte of a mask covers. Block top-k selects whole octets.
inline constexpr std::int64_t octet = 8;

//! A bit for each selected octet of a window's words, or 0 if any is selected in part.
inline mask_word whole_octets(std::span<mask_word const> words) noexcept {
  mask_word octets = 0;
  for (std::size_t w = 0; w < words.size(); ++w) {
    auto const lowest = words[w] & 0x0101010101010101U;
    if (lowest * 0xffU != words[w]) return 0;
    octets |= lowest * 0x0102040810204080U >> 56 << 8 * w;
  }
  return octets;
}

//! For the values of a window, to be read and written up to lanes().
template <class T = float>
using window_values = T[window_length];

//! `length` elements from `begin` on, of a shard.
struct window {
  std::int64_t index;
  std::int64_t begin;
  std::int64_t length;
  mask_word const* words;         //!< its bits; none is set past `length`
  std::int64_t count;             //!< set bits
  std::int64_t place;             //!< of its first value in a message
  std::uint16_t const* at;        //!< its set bits, unless dense(); padded to lanes() with repeats
  std::int64_t packed = 0;        //!< set bits of the shard before it
  bool in_octets = false;         //!< `at` lists whole octets, which move as vectors
  window const* ahead = nullptr;  //!< this thread's next window, if that is a whole one

  //! Loops over so many values have no scalar rest, which would take longer than the vectors before
  //! it. What is behind `count` means nothing.
  [[nodiscard]] std::int64_t lanes() const noexcept { return padded_lanes(count); }
  //! All bits are set, and lanes() are within the window.
  [[nodiscard]] bool dense() const noexcept {
    return count == length && length % vector_lanes == 0;
  }

  //! The elements under the mask, side by side: those of `in` themselves, or copied to `room`.
  template <class T>
  T const* compress(T const* in, T* SCAPE_RESTRICT room) const noexcept {
    if (dense()) return in + begin;
    for (std::int64_t r = 0; r < count; ++r) room[r] = in[begin + at[r]];
    return room;
  }
  //! The same, with some of them repeated up to lanes(), so that rules meet valid values there.
  template <class T>
  T const* load(T const* in, T* SCAPE_RESTRICT room) const noexcept {
    if (dense()) return in + begin;
    auto const* const from = in + begin;
    auto const* const list = at;
    for (std::int64_t r = 0, n = count; r < n; r += vector_lanes) {
      if (in_octets) {
        std::memcpy(room + r, from + list[r], octet * sizeof(T));
        std::memcpy(room + r + octet, from + list[r + octet], octet * sizeof(T));
      } else {
        for (int l = 0; l < vector_lanes; ++l) room[r + l] = from[list[r + l]];
      }
    }
    return room;
  }
  template <class T>
  T const* load(tensor_view<T> const& in, T* SCAPE_RESTRICT room) const noexcept {
    if (auto const* const direct = in.find(begin, length)) return from_zero().load(direct, room);
    for (std::int64_t r = 0; r < lanes(); ++r) room[r] = in[begin + (dense() ? r : at[r])];
    return room;
  }
  //! The inverse of load(). It runs backwards, so that values overwrite their padding repeats.
  template <class T>
  void store(T const* in, T* out) const noexcept {
    if (dense()) return expand(in, out);
    auto* const to = out + begin;
    auto const* const list = at;
    for (auto r = lanes() - vector_lanes; r >= 0; r -= vector_lanes) {
      if (in_octets) {
        std::memcpy(to + list[r + octet], in + r + octet, octet * sizeof(T));
        std::memcpy(to + list[r], in + r, octet * sizeof(T));
      } else {
        for (int l = vector_lanes - 1; l >= 0; --l) to[list[r + l]] = in[r + l];
      }
    }
  }
  template <class T>
  void store(T const* in, tensor_view<T> const& out) const noexcept {
    if (auto* const direct = out.find(begin, length)) return from_zero().store(in, direct);
    for_each_set([&](std::int64_t i, std::int64_t r) { out[i] = in[r]; });
  }
  //! The inverse of compress().
  template <class T>
  void expand(T const* in, T* out) const noexcept {
    if (dense()) {
      if (in != out + begin)
        std::memcpy(out + begin, in, static_cast<std::size_t>(count) * sizeof(T));
      return;
    }
    for (std::int64_t r = 0; r < count; ++r) out[begin + at[r]] = in[r];
  }
  //! Calls f(element of the shard, r) for the window's r-th set bit.
  template <class F>
  SCAPE_ALWAYS_INLINE void for_each_set(F const& f) const {
    auto const first = begin, n = count;
    if (dense()) {
      for (std::int64_t r = 0; r < n; ++r) f(first + r, r);
    } else {
      for (std::int64_t r = 0; r < n; ++r) f(first + at[r], r);
    }
  }
  //! Repeats the last of count > 0 values up to lanes().
  void pad(float* values) const noexcept {
    std::fill(values + count, values + lanes(), values[count - 1]);
  }
  //! Prefetches the selected elements of the window ahead, in arrays that may be null. Long passes
  //! call it for Part = 0 ... Parts - 1 between their stages, so that memory and arithmetic
  //! overlap. Always inlined, because compilers drop calls of a function that only prefetches.
  template <int Part = 0, int Parts = 1, class... Array>
  SCAPE_ALWAYS_INLINE void prefetch(Array const&... in) const noexcept {
    if (ahead == nullptr || ahead->count == window_length) return;
    ahead->prefetch_selected<Part, Parts>(ahead->start_in(in)...);
  }
  //! Set bits before element `i` of the window.
  [[nodiscard]] std::int64_t rank(std::int64_t i) const noexcept {
    return dense() ? i : std::lower_bound(at, at + count, i) - at;
  }
  //! This window in an array that begins with it.
  [[nodiscard]] window from_zero() const noexcept {
    return {index, 0, length, words, count, place, at, packed, in_octets};
  }

 private:
  //! Null if there is nothing to prefetch.
  template <class T>
  SCAPE_ALWAYS_INLINE T const* start_in(T const* array) const noexcept {
    return array == nullptr ? nullptr : array + begin;
  }
  template <class T>
  SCAPE_ALWAYS_INLINE T const* start_in(tensor_view<T> const& array) const noexcept {
    return array.find(begin, length);
  }
  template <int Part, int Parts, class... T>
  SCAPE_ALWAYS_INLINE void prefetch_selected(T const*... start) const noexcept {
    if (!in_octets && count > window_length / 16) {  // most cache lines of floats
      constexpr auto share = window_length / Parts;
      for (auto i = Part * share; i < (Part + 1) * share; i += mask_word_bits) {
        ((start == nullptr ? void() : prefetch_word(start + i)), ...);
      }
    } else if constexpr (Part == 0) {
      for (std::int64_t r = 0; r < count; r += in_octets ? octet : 1) {
        ((start == nullptr ? void() : detail::prefetch(start + at[r])), ...);
      }
    }
  }
};

//! The windows of one shard's block of a mask, shared out among the threads of a context.
class windows {
 public:
  //! `paired`: odd counts become even, as in messages.
  SCAPE_NOINLINE windows(host_context const& ctx, mask_word const* mask, std::int64_t n,
                         bool paired = true)
      : ctx_(ctx), mask_(mask), n_(n), paired_(paired) {
    for_each_part([&](std::size_t part, std::int64_t first, std::int64_t last) {
      if (last == window_count(n_)) return;
      for (auto i = first; i < last; ++i) {
        auto const w = at(i, 0);
        places_[part + 1] += places(w);
        packed_[part + 1] += w.count;
      }
    });
    for (std::size_t part = 1; part < places_.size(); ++part) {
      places_[part] += places_[part - 1];
      packed_[part] += packed_[part - 1];
    }
  }

  //! Calls f(window), in order on every thread. f must not throw. Of the shard's arrays that it
  //! touches under the mask alone, `in` (null: none) is prefetched.
  template <class F, class... Array>
  void for_each(F const& f, Array const&... in) const {
    for_each_part([&](std::size_t part, std::int64_t first, std::int64_t last) {
      bit_list lists[2];
      window ring[2] = {};
      auto place = places_[part], packed = packed_[part];
      for (auto i = first; i <= last; ++i) {
        auto& next = ring[i % 2];
        if (i < last) {  // listed one turn early, for prefetching
          next = at(i, place);
          next.packed = packed;
          list(next, lists[i % 2]);
          place += places(next);
          packed += next.count;
        }
        if (i == first) continue;
        auto& w = ring[(i - 1) % 2];
        if (i < last && next.length == window_length) w.ahead = &next;
        (w.prefetch(in), ...);
        f(w);
      }
    });
  }
  //! The same without window::at, for passes that touch packed values only.
  template <class F>
  void for_each_unlisted(F const& f) const {
    for_each_part([&](std::size_t part, std::int64_t first, std::int64_t last) {
      auto place = places_[part], packed = packed_[part];
      for (auto i = first; i < last; ++i) {
        auto w = at(i, place);
        w.packed = packed;
        f(w);
        place += places(w);
        packed += w.count;
      }
    });
  }
  //! Calls whole(unlisted window, its first element) for the whole windows that lie in one array of
  //! `dense`, a pointer or a tensor_view, and rest(window) for the others. Skips empty ones.
  template <class Dense, class Whole, class Rest>
  void for_each_whole(Dense const& dense, Whole const& whole, Rest const& rest) const {
    for_each_unlisted([&](window w) {
      if (w.count == 0) return;
      auto const part = window_at(dense, w.begin, w.length);
      if (w.length == window_length && is_contiguous(part)) return whole(w, address_of(part));
      bit_list set;
      list(w, set);
      rest(w);
    });
  }

 private:
  [[nodiscard]] window at(std::int64_t i, std::int64_t place) const noexcept {
    auto const begin = i * window_length, length = std::min(window_length, n_ - begin);
    auto const* const words = mask_ + i * window_words;
    std::int64_t count = 0;
    for (std::int64_t w = 0; w < mask_words(length); ++w) count += std::popcount(words[w]);
    return {i, begin, length, words, count, place, nullptr};
  }
  SCAPE_NOINLINE static void list(window& w, std::uint16_t* set) noexcept {
    w.at = set;
    if (w.count == 0 || w.dense()) return;
    std::span const words(w.words, static_cast<std::size_t>(mask_words(w.length)));
    auto octets = whole_octets(words);
    w.in_octets = octets != 0;
    if (w.in_octets) {
      for (; octets != 0; octets &= octets - 1, set += octet) {
        auto const first = static_cast<std::uint16_t>(octet * std::countr_zero(octets));
        static constexpr std::uint16_t offsets[octet] = {0, 1, 2, 3, 4, 5, 6, 7};
        std::uint64_t fours[2];  // of 16-bit positions
        std::memcpy(fours, offsets, sizeof(fours));
        for (auto& four : fours) four += first * std::uint64_t{0x0001000100010001};
        std::memcpy(set, fours, sizeof(fours));
      }
      std::copy_n(set - octet, octet, set);
    } else {
      list_bits(words, w.count, set);
      std::fill_n(set + w.count, vector_lanes, set[0]);
    }
  }
  [[nodiscard]] std::int64_t places(window const& w) const noexcept {
    return w.count + (paired_ ? w.count % 2 : 0);
  }
  template <class F>
  void for_each_part(F const& f) const {
    ctx_.parallel(n_, [&](int part, int parts) {
      auto const [first, last] = part_of(window_count(n_), part, parts);
      f(static_cast<std::size_t>(part), first, last);
    });
  }

  host_context const& ctx_;
  mask_word const* mask_;
  std::int64_t n_;
  bool paired_;
  std::array<std::int64_t, host_context::most_parts> places_ = {};  // before each part
  std::array<std::int64_t, host_context::most_parts> packed_ = {};
};

}  // namespace scape::detail
