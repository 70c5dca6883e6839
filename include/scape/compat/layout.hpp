// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Definitions of the members that layout keeps for programs written against 0.2a.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <algorithm>
#include <cstddef>
#include <cstdint>

#include <scape/detail/base/fnv1a.hpp>
#include <scape/detail/mask/mask_code.hpp>
#include <scape/layout.hpp>

namespace scape {

inline std::int64_t layout::value_wire_bytes(send_plan const& plan, int rank,
                                             std::size_t value_bytes) const noexcept {
  return (plan.total() - plan.counts[at(rank)]) * static_cast<std::int64_t>(value_bytes);
}

namespace detail {

inline std::int64_t plain_mask_bytes(layout const& l) noexcept {
  return (l.mask_words() - l.words_per_shard()) * std::int64_t{sizeof(mask_word)};
}

}  // namespace detail

inline std::int64_t layout::mask_wire_bytes() const noexcept {
  return detail::plain_mask_bytes(*this);
}

inline std::int64_t layout::mask_wire_bytes(send_plan const& plan, int rank) const noexcept {
  std::int64_t words = 0;
  auto const unit = plan.whole_blocks ? block_length_ : 1;
  auto const bits = [unit](std::int64_t elements) { return (elements + unit - 1) / unit; };
  for (int p = 0; p < shards_; ++p) {
    if (p != rank)
      words += detail::mask_code(bits(shard_size(p)), bits(plan.counts[at(p)])).words();
  }
  return words * std::int64_t{sizeof(mask_word)};
}

namespace detail {

//! One word per selected element, and two for the count of each block of 65536 elements.
inline std::int64_t index_list_words(layout const& l, send_plan const& plan, int shard) noexcept {
  return plan.counts[static_cast<std::size_t>(shard)] + 2 * ((l.shard_size(shard) + 65535) / 65536);
}

}  // namespace detail

inline std::int64_t layout::index_words(send_plan const& plan, int shard) const noexcept {
  return detail::index_list_words(*this, plan, shard);
}

inline std::int64_t layout::index_words(send_plan const& plan) const noexcept {
  std::int64_t words = 0;
  for (int p = 0; p < shards_; ++p) words += detail::index_list_words(*this, plan, p);
  return words;
}

inline bool layout::mask_as_indices(send_plan const& plan) const noexcept {
  std::int64_t all = 0, least = largest;
  for (int p = 0; p < shards_; ++p) {
    auto const words = detail::index_list_words(*this, plan, p);
    all += words;
    least = std::min(least, words);
  }
  return 2 * (all - least) < detail::plain_mask_bytes(*this);
}

inline std::uint64_t layout::model_fingerprint() const noexcept {
  return detail::model_hash(size_, spans_);
}

}  // namespace scape
