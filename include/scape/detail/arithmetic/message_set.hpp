// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Where the encoded messages of a collective lie in memory.

#include <algorithm>
#include <cstddef>
#include <cstdint>

#include <scape/config.hpp>
#include <scape/detail/arithmetic/masked_shards.hpp>
#include <scape/wire.hpp>

namespace scape::detail {

//! The messages of all ranks for this rank's shard.
struct received_messages {
  std::byte const* own;
  std::byte const* others;  //!< the other ranks' messages, in rank order
  int rank;
  int ranks;
  std::int64_t bytes;  //!< the size of each message
  [[nodiscard]] SCAPE_HOST_DEVICE std::byte const* from(int r) const noexcept {
    return r == rank ? own : others + (r < rank ? r : r - 1) * bytes;
  }
};

//! One message for each shard of a masked_shards, back to back.
struct message_set {
  wire format;
  std::byte* data;
  std::int64_t trailer = 0;  //!< extra bytes after each message
  int own = -1;              //!< the index of this rank's shard for `apart` and `omit_own`, or -1
  //! If this is not null, the message for shard `own` is stored here and takes no room in `data`.
  std::byte* apart = nullptr;
  bool omit_own = false;  //!< whether passes skip shard `own`
  //! Bytes from one message to the next if they are padded to one size, else 0.
  std::int64_t stride = 0;
};

//! One shard's message, as for_each_message() yields it.
struct shard_message {
  int shard;            //!< the shard's index relative to masked_shards::first
  std::int64_t packed;  //!< the number of selected elements in the preceding shards
  message_shape shape;
  std::byte* data;
};

//! Calls f(shard_message) on the host for every shard, in order.
template <class F>
void for_each_message(masked_shards const& shards, message_set const& messages, F&& f) {
  std::int64_t packed = 0, offset = 0;
  for (int s = 0; s < shards.size(); ++s) {
    message_shape const shape(messages.format, shards.length(s), shards.count(s));
    bool const apart = s == messages.own && messages.apart != nullptr;
    auto* const in_row = messages.data == nullptr ? nullptr : messages.data + offset;
    f(shard_message{s, packed, shape, apart ? messages.apart : in_row});
    packed += shards.count(s);
    if (!apart) offset += std::max(shape.bytes() + messages.trailer, messages.stride);
  }
}

//! Returns an upper bound on the size of an all-gather of `ranks` blocks with `total` bytes. The
//! blocks are padded to the `longest` one, unless that would add more than 50 %.
constexpr std::int64_t padded_total(std::int64_t total, std::int64_t longest,
                                    std::int64_t ranks) noexcept {
  return std::min(ranks * longest, total + total / 2);
}

//! An empty placeholder for passes that neither read nor write messages.
inline constexpr message_set no_messages = {wire::float32, nullptr};

}  // namespace scape::detail
