// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Decodes the ranks' messages for one shard and sums them in rank order, on the host.

#include <algorithm>
#include <cstdint>

#include <scape/context/host.hpp>
#include <scape/detail/arithmetic/message_set.hpp>
#include <scape/detail/host/mask_index.hpp>
#include <scape/detail/host/value_codec.hpp>

namespace scape::detail {

//! Decodes one window of every rank's message and sums the values in rank order. Returns the sums,
//! which are in `room`; with a single rank the result may point into its message instead.
SCAPE_NOINLINE inline float const* sum_messages(window const& w, message_shape const& shape,
                                                received_messages const& received,
                                                float* SCAPE_RESTRICT room) noexcept {
  if (received.ranks == 1) return decode(w, shape, received.from(0), room);
  alignas(64) window_values<> rooms[2];
  auto const* const first = decode(w, shape, received.from(0), rooms[0]);
  auto const* const second = decode(w, shape, received.from(1), rooms[1]);
  for (std::int64_t i = 0; i < w.lanes(); ++i) room[i] = first[i] + second[i];
  for (int r = 2; r < received.ranks; ++r) {
    auto const* const more = decode(w, shape, received.from(r), rooms[0]);
    for (std::int64_t i = 0; i < w.lanes(); ++i) room[i] += more[i];
  }
  return room;
}

//! Sums the ranks' messages for a single shard, and writes one value per selected element to
//! `sums`.
SCAPE_NOINLINE inline void reduce_messages(caller, host_context const& ctx,
                                           masked_shards const& shard, wire format,
                                           received_messages const& received, float* sums) {
  if (is_skipped(shard.skip)) return;
  message_shape const shape(format, shard.length(0), shard.count(0));
  windows(ctx, shard.mask, shard.length(0)).for_each_unlisted([&](window const& w) {
    if (w.count == 0) return;
    alignas(64) window_values<> room;
    std::copy_n(sum_messages(w, shape, received, room), w.count, sums + w.packed);
  });
}

}  // namespace scape::detail
