// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Elias-Fano coding of masks on the host; arithmetic/mask_code.hpp describes the code.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>

#include <scape/context/host.hpp>
#include <scape/detail/arithmetic/mask_code.hpp>
#include <scape/detail/arithmetic/mask_ranges.hpp>
#include <scape/detail/host/bit_stream.hpp>
#include <scape/detail/host/windows.hpp>
#include <scape/error.hpp>

namespace scape::detail {

//! Calls f(index) for the first `most` set bits.
template <class F>
SCAPE_ALWAYS_INLINE void for_each_bit(std::span<mask_word const> words, std::int64_t most,
                                      F const& f) {
  bit_list set;
  for (std::size_t first = 0; first < words.size(); first += window_words) {
    auto const part =
        words.subspan(first, std::min<std::size_t>(window_words, words.size() - first));
    auto const count = count_set(part), taken = std::min(count, most);
    list_bits(part, count, set);
    for (std::int64_t r = 0; r < taken; ++r) f(first * mask_word_bits + set[r]);
    most -= taken;
  }
}

SCAPE_ALWAYS_INLINE void set_bit(std::span<mask_word> words, std::uint64_t index) noexcept {
  words[index / mask_word_bits] |= mask_word{1} << index % mask_word_bits;
}

//! Encodes a shard's mask into `out`, which may be longer than the encoding needs.
SCAPE_NOINLINE inline void encode_mask(caller, host_context const&, std::span<mask_word const> mask,
                                       mask_code const& code, std::span<mask_word> out,
                                       bool const* /*refused*/ = nullptr) {
  if (code.low == mask_code::nothing) return;
  if (code.low == mask_code::plain) {
    std::copy_n(mask.begin(), mask_words(code.elements), out.begin());
    return;
  }
  std::ranges::fill(out, mask_word{0});
  field_writer lower(out.data() + code.upper_words(), code.low);
  std::uint64_t i = 0;
  for_each_bit(mask, code.bits, [&, low = code.low](std::uint64_t index) {
    set_bit(out, (index >> low) + i++);
    lower.write(index);
  });
  lower.flush();
}
//! Decodes the mask that rank `from` sent. Throws peer_error if it has the wrong number of set
//! bits, or a bit beyond the shard.
SCAPE_NOINLINE inline void decode_mask(caller who, host_context const&,
                                       std::span<mask_word const> in, mask_code const& code,
                                       std::span<mask_word> mask, int from) {
  std::ranges::fill(mask, mask_word{0});
  if (code.low == mask_code::plain) {
    std::copy_n(in.begin(), mask_words(code.elements), mask.begin());
  } else if (code.low == mask_code::nothing) {
    if (code.bits > 0) set_range(mask, {0, code.elements});
  } else {
    auto const upper = in.first(static_cast<std::size_t>(code.upper_words()));
    auto const elements = static_cast<std::uint64_t>(code.elements);
    field_reader lower(in.data() + upper.size(), code.low);
    std::uint64_t i = 0;
    for_each_bit(upper, code.bits, [&, low = code.low](std::uint64_t at) {
      auto const index = (at - i++) << low | lower.read();
      if (index < elements) set_bit(mask, index);
    });
  }
  auto const stray = count_bits(mask, {code.elements, std::ssize(mask) * mask_word_bits});
  if (count_set(mask) == code.bits && stray == 0) return;
  throw peer_error(std::string(who.operation),
                   concat({"the mask that rank ", from, " sent is damaged"}), from, who.rank,
                   who.size);
}
//! Decodes every other rank's shard of the global mask. Both `in` and `mask` consist of one equally
//! long block per rank.
inline void decode_masks(caller who, host_context const& ctx, std::span<mask_word const> in,
                         std::span<mask_code const> codes, std::span<mask_word> mask) {
  auto const length = in.size() / codes.size(), words = mask.size() / codes.size();
  for (std::size_t p = 0; p < codes.size(); ++p) {
    if (static_cast<int>(p) == who.rank) continue;
    decode_mask(who, ctx, in.subspan(p * length, length), codes[p], mask.subspan(p * words, words),
                static_cast<int>(p));
  }
}

}  // namespace scape::detail
