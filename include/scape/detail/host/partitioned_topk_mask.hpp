// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Exact top-k of a statistic as mask bits, usually in one read of the statistic's inputs.
//!
//! The k-th largest composite is looked for in a range, from a hint or from a sample. One pass sets
//! the bits above the range and collects the few elements inside it, which are settled among
//! themselves. If it lay elsewhere, or too much was inside, another sample gives the next range.

#include <algorithm>
#include <atomic>
#include <bit>
#include <cmath>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <cstdlib>
#include <functional>
#include <span>

#include <scape/concepts.hpp>
#include <scape/config.hpp>
#include <scape/context/host.hpp>
#include <scape/detail/arithmetic/mask_ranges.hpp>
#include <scape/detail/arithmetic/topk_key.hpp>
#include <scape/detail/host/simd.hpp>
#include <scape/detail/host/windows.hpp>
#include <scape/layout.hpp>
#include <scape/workspace.hpp>

namespace scape::detail::topk {

//! Magnitudes of the 64 elements of a mask word, as integers.
struct alignas(64) magnitude_block {
  std::int32_t at[mask_word_bits];
};

//! A statistic whose prefetch(i) asks for the inputs of elements i ... i + 63, of which i is the
//! first of a mask word. Worth it above the cache: the hardware does not look as far ahead.
template <class F>
concept prefetching_statistic = score<F> && requires(F const& f, std::int64_t i) {
  f.prefetch(i);
};

//! Prefetches the inputs of a mask word some way after element `first`, unless that passes `end`.
template <class F>
SCAPE_ALWAYS_INLINE void prefetch_inputs([[maybe_unused]] F const& statistic,
                                         [[maybe_unused]] std::int64_t first,
                                         [[maybe_unused]] std::int64_t end) {
  if constexpr (prefetching_statistic<F>) {
    auto const ahead = (first & -mask_word_bits) + 16 * mask_word_bits;
    if (ahead + mask_word_bits <= end) statistic.prefetch(ahead);
  }
}

//! The statistic for the 64 elements from `first` on. One whose inputs are no plain arrays can
//! stage them here, so that the loop over these elements vectorizes.
template <class F>
SCAPE_ALWAYS_INLINE decltype(auto) for_word(F const& statistic,
                                            [[maybe_unused]] std::int64_t first) {
  if constexpr (requires { statistic.for_word(first); }) {
    return statistic.for_word(first);
  } else {
    return statistic;
  }
}

//! Candidates for which a thread takes room at a time, and room for those of n elements.
inline constexpr std::int64_t chunk = 256;
constexpr std::int64_t capacity(std::int64_t n) noexcept {
  return std::min(2 * n, n / 32 + 16384) + 2 * chunk;
}
//! Scratch bytes of a selection.
inline std::size_t scratch_bytes(std::int64_t n) {
  return workspace_size().add<composite>(capacity(n)).bytes();
}

template <class F>
SCAPE_ALWAYS_INLINE void read_word(F const& f, std::int64_t w, mask_word lanes, std::int64_t end,
                                   magnitude_block& x) {
  auto const first = w * mask_word_bits;
  prefetch_inputs(f, first, end);
  if (lanes == ~mask_word{0}) {
    auto const& word = for_word(f, first);
    for (int l = 0; l < mask_word_bits; ++l) x.at[l] = magnitude_of(word(first + l));
  } else {
    x = {};
    for (auto rest = lanes; rest != 0; rest &= rest - 1) {
      auto const l = std::countr_zero(rest);
      x.at[l] = magnitude_of(f(first + l));
    }
  }
}

//! Refers to a statistic of any type, so that only its reading is compiled for each.
class statistic_ref {
 public:
  template <score F>
  explicit statistic_ref(F const* statistic) noexcept
      : statistic_(statistic), at_(&at_as<F>), read_(&read_as<F>) {}

  float operator()(std::int64_t i) const { return at_(statistic_, i); }
  //! The magnitudes of `words` mask words from `first` on; 0 for elements outside `r`.
  void read(index_range r, std::int64_t first, std::int64_t words, magnitude_block* x) const {
    read_(statistic_, r, first, words, x);
  }

 private:
  template <class F>
  static float at_as(void const* statistic, std::int64_t i) {
    return (*static_cast<F const*>(statistic))(i);
  }
  template <class F>
  static void read_as(void const* statistic, index_range r, std::int64_t first, std::int64_t words,
                      magnitude_block* SCAPE_RESTRICT x) {
    auto const& f = *static_cast<F const*>(statistic);
    for (std::int64_t j = 0, w = first; j < words; ++j, ++w) {
      bool const whole = r.begin <= w * mask_word_bits && (w + 1) * mask_word_bits <= r.end;
      read_word(f, w, whole ? ~mask_word{0} : lanes_of(w, r.begin, r.end), r.end, x[j]);
    }
  }

  void const* statistic_;
  float (*at_)(void const*, std::int64_t);
  void (*read_)(void const*, index_range, std::int64_t, std::int64_t, magnitude_block*);
};

//! The optimizer's statistics share one selection, which saves compile time. They have enough
//! arithmetic to hide the indirect calls; that of a plain array would be a tenth slower.
template <class F>
concept shares_selection = requires {
  requires F::shares_selection;
};

template <bool Shared, class F>
[[nodiscard]] decltype(auto) shared_if(F const& statistic) noexcept {
  if constexpr (Shared) {
    return statistic_ref(&statistic);
  } else {
    return statistic;
  }
}

//! Returns the element with n larger ones, and moves those in front of it.
SCAPE_NOINLINE inline composite nth_largest(std::span<composite> list, std::size_t n) noexcept {
  std::nth_element(list.data(), list.data() + n, list.data() + list.size(), std::greater<>());
  return list[n];
}

//! One selection: k of the `length` elements of ascending ranges, 0 < k < length.
template <score F>
class selection {
 public:
  //! Elements under `exclude`, which may be null, come last.
  SCAPE_NOINLINE selection(host_context const& ctx, std::span<index_range const> ranges,
                           std::int64_t length, mask_word const* exclude, F const& statistic,
                           std::int64_t k, mask_word* out, bool nan_last)
      : ctx_(ctx),
        candidates_(arena(ctx.scratch, "partitioned_topk_mask").take<composite>(capacity(length))),
        ranges_(ranges),
        length_(length),
        exclude_(exclude),
        statistic_(statistic),
        k_(k),
        out_(out),
        nan_last_(nan_last) {}

  //! Sets the bits. `hint` may be null.
  SCAPE_NOINLINE void run(topk_hint* hint) {
    auto const known = hint == nullptr ? bracket{1, 0} : bracket_of(*hint);
    bool const hit = !known.empty() && hint->width != unsteady &&
                     attempt({order.of(known.lo - 1, 0), order.of(known.hi, 0)});
    bool found = hit;
    auto const inside = inside_.load();
    for (std::uint64_t round = 1; !found; ++round) found = attempt(sample(round));

    auto const rank = k_ - above_;
    auto const list = candidates_.first(static_cast<std::size_t>(listed_));
    auto threshold = order.key_of(range_.hi);  // any between the k-th and the next will do
    if (rank > 0) {
      threshold = order.key_of(nth_largest(list, static_cast<std::size_t>(rank) - 1));
    }
    for (auto const c : list.first(static_cast<std::size_t>(rank))) {
      auto const i = order.index(c);
      out_[i / mask_word_bits] |= mask_word{1} << (i % mask_word_bits);
    }
    if (hint == nullptr) return;
    if (hit || known.empty() || length_ <= collected_whole) {
      learn(*hint, {threshold, inside, true}, length_);
    } else {
      *hint = hint_after_sampling(hint->key, threshold);
    }
  }

 private:
  //! Composites above lo, up to hi.
  struct range {
    composite lo, hi;
  };

  static constexpr composite_order order{33};
  static constexpr std::int64_t collected_whole = 4096;  //!< so few elements need no sample
  static constexpr std::int32_t unsteady = -1;           //!< as a hint's width: sample first

  //! A hint that misses costs a whole pass, and a sample far less. So the next selection trusts the
  //! hint only if the threshold's last move was well within the sampled range.
  [[nodiscard]] topk_hint hint_after_sampling(key previous, key threshold) const noexcept {
    auto const reach = std::min(
        {threshold - order.key_of(range_.lo), order.key_of(range_.hi) - threshold, max_hint_width});
    return {threshold, std::abs(threshold - previous) <= reach / 2 ? reach : unsteady};
  }

  [[nodiscard]] mask_word excluded(std::int64_t w) const noexcept {
    return exclude_ == nullptr ? 0 : exclude_[w];
  }
  [[nodiscard]] composite composite_of(std::int64_t i) const {
    bool const last = (excluded(i / mask_word_bits) >> (i % mask_word_bits) & 1) != 0;
    return order.of(last ? 0 : key_of(statistic_(i), nan_last_), i);
  }

  //! A range with the k-th element, unless the sample, one element of each of many equal stretches,
  //! is off by more than three standard deviations. Everything, while that can be collected.
  range sample(std::uint64_t round) {
    if (length_ <= collected_whole) return {0, order.of(largest_key, 0)};
    auto const n = static_cast<double>(length_), share = static_cast<double>(k_) / n;
    auto const room = static_cast<double>(candidates_.size());
    auto const deviations = 3 * std::sqrt(share * (1 - share));
    // About 2 * deviations * n / sqrt(m) elements are inside. The time for them and for the sample
    // is least at n^(2/3) / 2, and they must not fill more than half of the room.
    auto const least = std::pow(4 * deviations * n / room, 2);
    auto const enough = std::max(std::cbrt(n) * std::cbrt(n) / 2, least);
    auto const m = std::floor(std::min(static_cast<double>(round) * enough, room));
    auto const list = candidates_.first(static_cast<std::size_t>(m));
    auto part = ranges_.begin();
    std::int64_t passed = 0;
    for (std::uint64_t s = 0; s < list.size(); ++s) {
      auto random = (s + (round << 32)) * 0x9e3779b97f4a7c15U;
      random = (random ^ random >> 32) * 0x9e3779b97f4a7c15U >> 32;
      auto const at = (static_cast<double>(s) + static_cast<double>(random) * 0x1p-32) * (n / m);
      auto const position = std::min(static_cast<std::int64_t>(at), length_ - 1);
      while (position - passed >= part->size()) passed += (part++)->size();
      list[s] = composite_of(part->begin + position - passed);
    }
    auto const margin = deviations * std::sqrt(m) + 3;
    auto const above = m * share - margin, within = m * share + margin;
    auto end = list.size();
    auto const of_rank = [&](double rank) {
      auto const larger = list.first(end);
      end = static_cast<std::size_t>(rank);
      return nth_largest(larger, end);
    };
    auto const lo = within >= m ? 0 : of_rank(within);
    return {lo, above < 0 ? order.of(largest_key, 0) : of_rank(above)};
  }

  //! Elements of word w whose composites are above c.
  [[nodiscard]] mask_word above(composite c, std::int64_t w,
                                magnitude_block const& x) const noexcept {
    auto const t = order.key_of(c);
    auto const i = order.index(c);  // those before it go first among equal ones
    if (t == 0) return ~excluded(w) | lanes_of(w, 0, i);
    auto const bits =
        simd::bits_above(x.at, magnitude_below(i >= (w + 1) * mask_word_bits ? t : t + 1));
    if (i / mask_word_bits != w) return bits & ~excluded(w);
    return (bits | (simd::bits_above(x.at, magnitude_below(t)) & lanes_of(w, 0, i))) & ~excluded(w);
  }

  //! What one thread has found, and its unused room among the candidates.
  struct tally {
    std::int64_t above = 0, inside = 0;
    composite *next = nullptr, *room = nullptr;
  };

  //! Does attempt()'s work for the elements of `r` in up to a window of words from `first` on.
  //! Candidates are listed once per window, as a branch per word would often be mispredicted.
  //! Returns false if the attempt has failed.
  bool scan(index_range r, std::int64_t first, std::int64_t words, tally& found) {
    magnitude_block x[window_words];
    mask_word inside[window_words] = {};
    auto const begin = first * mask_word_bits, end = begin + words * mask_word_bits;
    auto const is_uniform = [&](composite c) {  // all ties with c fall on one side of it
      return order.key_of(c) != 0 && (order.index(c) <= begin || order.index(c) >= end);
    };
    auto const bound = [&](composite c) {
      return magnitude_below(order.key_of(c) + (order.index(c) >= end ? 0 : 1));
    };
    bool const plain =
        r.begin <= begin && end <= r.end && is_uniform(range_.lo) && is_uniform(range_.hi);
    auto const lo = bound(range_.lo), hi = bound(range_.hi);
    constexpr bool by_window = std::same_as<F, statistic_ref>;
    if constexpr (by_window) statistic_.read(r, first, words, x);
    std::int64_t count = 0;
    for (std::int64_t j = 0, w = first; j < words; ++j, ++w) {
      auto const lanes = plain ? ~mask_word{0} : lanes_of(w, r.begin, r.end);
      if constexpr (!by_window) read_word(statistic_, w, lanes, r.end, x[j]);
      if (nan_last_) [[unlikely]] {
        for (auto& magnitude : x[j].at) magnitude = with_nan_last(magnitude);
      }
      mask_word taken = 0;
      if (plain) [[likely]] {
        taken = simd::bits_above(x[j].at, hi) & ~excluded(w);
        inside[j] = simd::bits_above(x[j].at, lo) & ~excluded(w) & ~taken;
      } else {
        taken = above(range_.hi, w, x[j]) & lanes;
        inside[j] = above(range_.lo, w, x[j]) & lanes & ~taken;
      }
      out_[w] = (out_[w] & ~lanes) | taken;
      found.above += std::popcount(taken);
      count += std::popcount(inside[j]);
    }
    found.inside += count;
    bit_list list;
    list_bits(inside, count, list);
    for (std::int64_t c = 0; c < count; ++c) {
      if (found.next == found.room) {
        auto const at = listed_.fetch_add(chunk);
        if (at + chunk > std::ssize(candidates_)) return false;
        found.next = candidates_.data() + at;
        found.room = found.next + chunk;
      }
      auto const j = list[c] / mask_word_bits, l = list[c] % mask_word_bits;
      bool const last = (excluded(first + j) >> l & 1) != 0;
      *found.next++ = order.of(last ? 0 : key_of_magnitude(x[j].at[l]), begin + list[c]);
    }
    return found.above <= k_;
  }

  //! Sets the bits above the range and collects what is inside. True if the k-th element was there,
  //! and all of it was collected.
  bool attempt(range tried) {
    range_ = tried;
    above_ = inside_ = listed_ = 0;
    auto const first = ranges_.front().begin / mask_word_bits;
    auto const words = mask_words(ranges_.back().end) - first;
    ctx_.parallel(length_, [&](int part, int parts) {
      auto const [begin, end] = part_of(words, part, parts);
      tally found;
      for (auto const& r : ranges_) {
        auto const last = std::min(first + end, mask_words(r.end));
        bool more = true;
        for (auto w = std::max(first + begin, r.begin / mask_word_bits); more && w < last;
             w += window_words) {
          more = scan(r, w, std::min(window_words, last - w), found);
        }
        if (!more) break;
      }
      std::fill(found.next, found.room, composite{0});
      above_ += found.above;
      inside_ += found.inside;
    });
    return listed_ <= std::ssize(candidates_) && above_ <= k_ && k_ <= above_ + inside_;
  }

  host_context const& ctx_;
  std::span<composite> candidates_;
  std::span<index_range const> ranges_;
  std::int64_t length_;
  mask_word const* exclude_;
  F const& statistic_;
  std::int64_t k_;
  mask_word* out_;
  bool nan_last_;
  range range_ = {};                                   //!< that was tried last
  std::atomic<std::int64_t> above_, inside_, listed_;  //!< what was found there
};

}  // namespace scape::detail::topk
