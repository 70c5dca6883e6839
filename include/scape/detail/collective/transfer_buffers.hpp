// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The sizes of the messages of a transfer, and the memory that they take.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <limits>
#include <span>
#include <vector>

#include <scape/detail/mask/masked_shards.hpp>
#include <scape/detail/message/message_set.hpp>
#include <scape/layout.hpp>
#include <scape/wire.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

//! The counts that a communicator takes, in host memory. A thread reuses them from call to call,
//! which it may, since a communicator does not keep them.
struct byte_counts {
  std::vector<std::int64_t> send, recv;

  [[nodiscard]] static byte_counts& zeroed(int ranks) {
    thread_local byte_counts counts;
    counts.send.assign(at(ranks), 0);
    counts.recv.assign(at(ranks), 0);
    return counts;
  }
};

//! Bytes on one rank, trailers included.
struct transfer_sizes {
  int ranks = 0;
  std::int64_t own = 0;      //!< the message for this rank's shard
  std::int64_t total = 0;    //!< the messages for all shards
  std::int64_t longest = 0;  //!< of these
  std::int64_t stride = 0;   //!< of the all-gather if its blocks are padded, else 0

  //! `pads`: see runtime::pads_all_gather.
  transfer_sizes(masked_shards const& shards, wire format, std::int64_t trailer, int rank,
                 bool pads)
      : ranks(shards.size()) {
    for (int s = 0; s < ranks; ++s) {
      auto const bytes = message_shape(format, shards.length(s), shards.count(s)).bytes() + trailer;
      if (s == rank) own = bytes;
      total += bytes;
      longest = std::max(longest, bytes);
    }
    if (pads && padded_total(total, longest, ranks) == ranks * longest) stride = longest;
  }

  //! What the all-to-all brings, and all blocks of the all-gather.
  [[nodiscard]] std::int64_t received() const noexcept { return (ranks - 1) * own; }
  [[nodiscard]] std::int64_t gathered() const noexcept {
    return stride == 0 ? total : ranks * stride;
  }
  //! What the all-gather brings.
  [[nodiscard]] std::int64_t returned() const noexcept {
    return gathered() - std::max(own, stride);
  }
};

struct transfer_buffers {
  std::span<std::byte> own, others;  //!< what this rank sends to itself, and to the others
  std::span<std::byte> received;     //!< what the others send
  std::span<std::byte> gathered;     //!< the blocks of the all-gather

  //! For an all-to-all whose sent messages stay intact.
  [[nodiscard]] static transfer_buffers for_exchange(arena& memory, transfer_sizes const& sizes) {
    auto const sent = memory.take<std::byte>(sizes.total);
    auto const others = at(sizes.total - sizes.own);
    return {sent.subspan(others), sent.first(others), memory.take<std::byte>(sizes.received()), {}};
  }
  //! For both collectives; the all-gather overwrites what was sent to the others.
  [[nodiscard]] static transfer_buffers shared(arena& memory, transfer_sizes const& sizes) {
    auto const own = memory.take<std::byte>(sizes.own);
    auto const all = memory.take<std::byte>(sizes.gathered());
    return {own, all.first(at(sizes.total - sizes.own)), memory.take<std::byte>(sizes.received()),
            all};
  }
  //! The most bytes of each buffer with trailers of that size, on any rank and for any mask
  //! with at most `values` bits in a shard.
  struct bounds {
    std::int64_t own = 0, others = 0, received = 0, gathered = 0;
  };
  static constexpr std::int64_t all_values = std::numeric_limits<std::int64_t>::max();
  [[nodiscard]] static bounds most_bytes(layout const& layout, wire format,
                                         std::int64_t trailer = 0,
                                         std::int64_t values = all_values) {
    std::int64_t all = 0, longest = 0, shortest = std::numeric_limits<std::int64_t>::max();
    for (int p = 0; p < layout.shards(); ++p) {
      auto const n = layout.shard_size(p);
      auto const size = message_shape(format, n, std::min(n, values)).bytes() + trailer;
      all += size;
      longest = std::max(longest, size);
      shortest = std::min(shortest, size);
    }
    return {longest, all - shortest, (layout.shards() - 1) * longest,
            padded_total(all, longest, layout.shards())};
  }
  //! The most that shared() takes.
  [[nodiscard]] static std::size_t most_shared_bytes(layout const& layout, wire format,
                                                     std::int64_t trailer = 0,
                                                     std::int64_t values = all_values) {
    auto const most = most_bytes(layout, format, trailer, values);
    return workspace_size()
        .add<std::byte>(most.gathered)
        .add<std::byte>(most.received)
        .add<std::byte>(most.own)
        .bytes();
  }
};

}  // namespace scape::detail
