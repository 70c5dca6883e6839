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

#include <scape/config.hpp>
#include <scape/context/host.hpp>
#include <scape/wire.hpp>

namespace scape::detail {

//! Fetches 64 elements some way behind p, which need not exist: the hardware stops at every page.
template <class T>
SCAPE_ALWAYS_INLINE void prefetch_ahead(T const* p) noexcept {
  auto const address = reinterpret_cast<std::uintptr_t>(p) + 512 * sizeof(T);
  prefetch_word(reinterpret_cast<T const*>(address));
}

//! Writes where the set bits of a window's words are, and returns the end. Four at a time, past the
//! last one if need be: few branches that depend on the mask.
inline std::uint16_t* list_bits(mask_word const* words, mask_word const* last,
                                std::uint16_t* set) noexcept {
  constexpr auto top = mask_word{1} << 63;  // never 0: no branch for that either
  for (int i = 0; words < last; i += mask_word_bits) {
    auto word = *words++;
    auto* const end = set + std::popcount(word);
    for (; set < end; set += 4) {
      for (int k = 0; k < 4; ++k, word &= word - 1) {
        set[k] = static_cast<std::uint16_t>(i + std::countr_zero(word | top));
      }
    }
    set = end;
  }
  return set;
}

//! For the values of a window, to be read and written up to lanes().
template <class T = float>
using window_values = T[window_length];

//! `length` elements from `begin` on, of a shard.
struct window {
  std::int64_t index;
  std::int64_t begin;
  std::int64_t length;
  mask_word const* words;   //!< its bits; none is set past `length`
  std::int64_t count;       //!< set bits
  std::int64_t place;       //!< of its first value in a message
  std::uint16_t const* at;  //!< where its set bits are, unless it is dense()
  std::int64_t packed = 0;  //!< set bits of the shard before it

  //! Loops over so many values have no scalar rest, which would take longer than the vectors before
  //! it. What is behind `count` means nothing.
  [[nodiscard]] std::int64_t lanes() const noexcept {
    return (count + vector - 1) / vector * vector;
  }
  //! All bits are set, and lanes() are within the window.
  [[nodiscard]] bool dense() const noexcept { return count == length && length % vector == 0; }

  //! The elements under the mask, side by side: those of `in` themselves, or copied to `room`.
  template <class T>
  T const* compress(T const* in, T* SCAPE_RESTRICT room) const noexcept {
    if (dense()) return in + begin;
    for (std::int64_t r = 0; r < count; ++r) room[r] = in[begin + at[r]];
    return room;
  }
  //! The same, with the last one repeated up to lanes(), so that rules meet valid values there.
  template <class T>
  T const* load(T const* in, T* SCAPE_RESTRICT room) const noexcept {
    if (dense()) return in + begin;
    compress(in, room);
    std::fill(room + count, room + lanes(), count == 0 ? T{} : room[count - 1]);
    return room;
  }
  //! The way back.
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
  //! Asks for the cache lines of the elements under the mask. A function of its own the compiler
  //! would leave out.
  template <class T>
  SCAPE_ALWAYS_INLINE void prefetch(T const* in) const noexcept {
    if (dense() || in == nullptr) return;
    constexpr auto line = std::max(std::int64_t{1}, 64 / std::int64_t{sizeof(T)});
    if (count > length / line) {
      for (std::int64_t i = 0; i < length; i += line) detail::prefetch(in + begin + i);
    } else {
      for (std::int64_t r = 0; r < count; ++r) detail::prefetch(in + begin + at[r]);
    }
  }
  //! Set bits before element `i` of the window.
  [[nodiscard]] std::int64_t rank(std::int64_t i) const noexcept {
    return dense() ? i : std::lower_bound(at, at + count, i) - at;
  }

 private:
  static constexpr std::int64_t vector = 32;
};

//! The windows of one shard's block of a mask, shared out among the threads of a context.
class windows {
 public:
  //! `paired`: odd counts become even, as in messages.
  windows(host_context const& ctx, mask_word const* mask, std::int64_t n, bool paired = true)
      : ctx_(ctx), mask_(mask), n_(n), paired_(paired) {
    for_each_part([&](std::size_t part, std::int64_t first, std::int64_t last) {
      if (last == window_count(n_)) return;
      for (auto i = first; i < last; ++i) {
        auto const w = at(i, 0, nullptr);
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
  //! touches under the mask alone, `in` (null: none) is fetched one window earlier.
  template <class F, class... T>
  void for_each(F const& f, T const*... in) const {
    for_each_part([&](std::size_t part, std::int64_t first, std::int64_t last) {
      if (first == last) return;
      std::uint16_t set[2][window_length + 4];
      auto next = listed(first, places_[part], set[0]);
      next.packed = packed_[part];
      for (auto i = first; i < last; ++i) {
        auto const w = next;
        if (i + 1 < last) {
          next = listed(i + 1, w.place + places(w), set[(i + 1 - first) % 2]);
          next.packed = w.packed + w.count;
          (next.prefetch(in), ...);
        }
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
        auto w = at(i, place, nullptr);
        w.packed = packed;
        f(w);
        place += places(w);
        packed += w.count;
      }
    });
  }

 private:
  [[nodiscard]] window at(std::int64_t i, std::int64_t place,
                          std::uint16_t const* set) const noexcept {
    auto const begin = i * window_length, length = std::min(window_length, n_ - begin);
    auto const* const words = mask_ + i * window_words;
    std::int64_t count = 0;
    for (std::int64_t w = 0; w < mask_words(length); ++w) count += std::popcount(words[w]);
    return {i, begin, length, words, count, place, set};
  }
  [[nodiscard]] window listed(std::int64_t i, std::int64_t place,
                              std::uint16_t* set) const noexcept {
    auto const w = at(i, place, set);
    if (w.count > 0 && !w.dense()) list_bits(w.words, w.words + mask_words(w.length), set);
    return w;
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
