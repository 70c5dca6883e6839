// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Where the messages of a step lie, and how long they are: all of it follows from the plan.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <numeric>
#include <span>
#include <vector>

#include <scape/detail/base/seal.hpp>
#include <scape/detail/message/message_set.hpp>
#include <scape/layout.hpp>
#include <scape/wire.hpp>

namespace scape::detail {

//! Makes the counts of an all-gather equal and returns that count, unless this adds more than half
//! of their bytes; then it returns 0.
inline std::int64_t pad_blocks(std::span<std::int64_t> counts) noexcept {
  auto const longest = std::ranges::max(counts), ranks = std::ssize(counts);
  auto const total = std::accumulate(counts.begin(), counts.end(), std::int64_t{0});
  if (padded_total(total, longest, ranks) < ranks * longest) return 0;
  std::ranges::fill(counts, longest);
  return longest;
}

//! The messages with the values of each shard, as one rank sends them. Storage is used again.
class messages {
 public:
  //! `padded`: see runtime::pads_all_gather. Such messages also have room for a seal.
  messages(layout const& layout, int rank, bool padded = false)
      : rank_(rank),
        padded_(padded),
        shapes_(static_cast<std::size_t>(layout.shards())),
        to_(shapes_.size()),
        from_(shapes_.size()),
        all_(shapes_.size()),
        values_(shapes_.size()) {}

  void plan(layout const& layout, send_plan const& plan, wire format) {
    for (int p = 0; p < layout.shards(); ++p) {
      auto const i = static_cast<std::size_t>(p);
      shapes_[i] = message_shape(format, layout.shard_size(p), plan.counts[i]);
      values_[i] = plan.counts[i];
    }
    for (std::size_t i = 0; i < shapes_.size(); ++i) {
      bool const own = i == static_cast<std::size_t>(rank_);
      all_[i] = block(static_cast<int>(i));
      to_[i] = own ? 0 : all_[i];
      from_[i] = own ? 0 : block(rank_);
    }
    stride_ = padded_ ? pad_blocks(all_) : 0;
  }

  [[nodiscard]] message_shape const& shape(int shard) const noexcept {
    return shapes_[static_cast<std::size_t>(shard)];
  }
  //! The bytes of a shard's message and its seal.
  [[nodiscard]] std::int64_t block(int shard) const noexcept {
    return shape(shard).bytes() + (padded_ ? std::int64_t{sizeof(seal)} : 0);
  }
  //! Values per shard.
  [[nodiscard]] std::span<std::int64_t const> values() const noexcept { return values_; }
  //! Bytes per rank: sent in the exchange, received there, and of the all-gather.
  [[nodiscard]] std::span<std::int64_t const> to() const noexcept { return to_; }
  [[nodiscard]] std::span<std::int64_t const> from() const noexcept { return from_; }
  [[nodiscard]] std::span<std::int64_t const> all() const noexcept { return all_; }
  //! message_set::stride of the all-gather.
  [[nodiscard]] std::int64_t stride() const noexcept { return stride_; }

  [[nodiscard]] static std::int64_t total(std::span<std::int64_t const> counts) noexcept {
    return std::accumulate(counts.begin(), counts.end(), std::int64_t{0});
  }

 private:
  int rank_;
  bool padded_;
  std::int64_t stride_ = 0;
  std::vector<message_shape> shapes_;
  std::vector<std::int64_t> to_, from_, all_, values_;
};

}  // namespace scape::detail
