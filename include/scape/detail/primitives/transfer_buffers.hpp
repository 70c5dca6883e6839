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

#include <scape/detail/arithmetic/masked_shards.hpp>
#include <scape/detail/arithmetic/message_set.hpp>
#include <scape/layout.hpp>
#include <scape/wire.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

//! The per-rank byte counts that are passed to a communicator, in host memory. Each thread reuses
//! one instance, which is safe because a communicator does not keep a reference to the counts.
struct byte_counts {
  std::vector<std::int64_t> send, recv;

  [[nodiscard]] SCAPE_NOINLINE static byte_counts& zeroed(int ranks) {
    thread_local byte_counts counts;
    counts.send.assign(at(ranks), 0);
    counts.recv.assign(at(ranks), 0);
    return counts;
  }
};

//! The sizes in bytes of a transfer's messages, including their trailers, as one rank sees them.
struct transfer_sizes {
  int ranks = 0;
  std::int64_t own = 0;      //!< bytes of the message for this rank's shard
  std::int64_t total = 0;    //!< bytes of the messages for all shards together
  std::int64_t longest = 0;  //!< bytes of the longest message
  //! Bytes of each all-gather block if they are padded to one size, else 0.
  std::int64_t stride = 0;

  //! `pads` allows the all-gather's blocks to be padded to one size; see runtime::pads_all_gather.
  SCAPE_NOINLINE transfer_sizes(masked_shards const& shards, wire format, std::int64_t trailer,
                                int rank, bool pads)
      : ranks(shards.size()) {
    for (int s = 0; s < ranks; ++s) {
      auto const bytes = message_shape(format, shards.length(s), shards.count(s)).bytes() + trailer;
      if (s == rank) own = bytes;
      total += bytes;
      longest = std::max(longest, bytes);
    }
    if (pads && padded_total(total, longest, ranks) == ranks * longest) stride = longest;
  }

  //! received() is the bytes that this rank receives in the all-to-all, and gathered() is the size
  //! of the whole all-gather buffer.
  [[nodiscard]] std::int64_t received() const noexcept { return (ranks - 1) * own; }
  [[nodiscard]] std::int64_t gathered() const noexcept {
    return stride == 0 ? total : ranks * stride;
  }
  //! The bytes that this rank receives from its peers in the all-gather.
  [[nodiscard]] std::int64_t returned() const noexcept {
    return gathered() - std::max(own, stride);
  }
};

struct transfer_buffers {
  //! The all-to-all messages for this rank's own shard, and for its peers.
  std::span<std::byte> own, others;
  std::span<std::byte> received;  //!< the all-to-all messages from the peers
  std::span<std::byte> gathered;  //!< the blocks of the all-gather

  //! Allocates buffers for the all-to-all only. No all-gather overwrites the sent messages, so they
  //! can be read again later.
  [[nodiscard]] static transfer_buffers for_exchange(arena& memory, transfer_sizes const& sizes) {
    auto const sent = memory.take<std::byte>(sizes.total);
    auto const others = at(sizes.total - sizes.own);
    return {sent.subspan(others), sent.first(others), memory.take<std::byte>(sizes.received()), {}};
  }
  //! Allocates buffers for the all-to-all and the all-gather. To save memory, the all-gather reuses
  //! the buffer of the messages that were sent to the peers.
  [[nodiscard]] static transfer_buffers shared(arena& memory, transfer_sizes const& sizes) {
    auto const own = memory.take<std::byte>(sizes.own);
    auto const all = memory.take<std::byte>(sizes.gathered());
    return {own, all.first(at(sizes.total - sizes.own)), memory.take<std::byte>(sizes.received()),
            all};
  }
  //! Upper bounds on the bytes of each buffer. most_bytes() computes them so that they hold on
  //! every rank, for any mask that selects at most `values` elements per shard.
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
  //! Returns an upper bound on the bytes that shared() allocates from its arena.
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
