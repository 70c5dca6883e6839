// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Where the encoded messages of a collective lie in memory.

#include <algorithm>
#include <cstddef>
#include <cstdint>

#include <scape/config.hpp>
#include <scape/detail/mask/masked_shards.hpp>
#include <scape/wire.hpp>

namespace scape::detail {

//! The messages of all ranks for this rank's shard.
struct received_messages {
  std::byte const* own;
  std::byte const* others;  //!< the other ranks', in their order
  int rank;
  int ranks;
  std::int64_t bytes;  //!< of each
  [[nodiscard]] SCAPE_HOST_DEVICE std::byte const* from(int r) const noexcept {
    return r == rank ? own : others + (r < rank ? r : r - 1) * bytes;
  }
};

//! One message for each shard of a masked_shards, back to back.
struct message_set {
  wire format;
  std::byte* data;
  std::int64_t trailer = 0;  //!< extra bytes after each message
  int own = -1;              //!< this rank's shard, if it is treated specially
  //! Where pack writes the message of `own`, which then takes no room in `data`.
  std::byte* apart = nullptr;
  bool omit_own = false;    //!< passes leave `own` out
  std::int64_t stride = 0;  //!< from one message to the next, if they are padded to equal blocks
};

//! One shard's message, as for_each_message() yields it.
struct shard_message {
  int shard;            //!< counted from masked_shards::first
  std::int64_t packed;  //!< set bits before the shard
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

//! The most bytes of `ranks` blocks in an all-gather. They are padded to the longest, unless that
//! adds more than half of their total.
constexpr std::int64_t padded_total(std::int64_t total, std::int64_t longest,
                                    std::int64_t ranks) noexcept {
  return std::min(ranks * longest, total + total / 2);
}

//! For passes that touch no message.
inline constexpr message_set no_messages = {wire::float32, nullptr};

}  // namespace scape::detail
