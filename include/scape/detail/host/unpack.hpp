// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Decodes one message per shard and scatters the values, on the host.

#include <cstdint>

#include <scape/context/host.hpp>
#include <scape/detail/host/mask_index.hpp>
#include <scape/detail/host/value_codec.hpp>
#include <scape/detail/message/message_set.hpp>

namespace scape::detail {

//! Calls sink(element, packed index, value) for every selected element.
template <class Codes = wire_codes, class Sink>
void unpack(caller, host_context const& ctx, masked_shards const& shards,
            message_set const& messages, Sink const& sink) {
  if (is_skipped(shards.skip)) return;
  for_each_message(shards, messages, [&](shard_message const& m) {
    if (messages.omit_own && m.shard == messages.own) return;
    for_each_window(ctx, shards, m.shard, sink, [&](window const& w) {
      if (w.count == 0) return;
      alignas(64) window_values<> room;
      auto const* const values = decode<Codes>(w, m.shape, m.data, room);
      auto const begin = shards.begin(m.shard), packed = m.packed + w.packed;
      w.for_each_set(
          [=](std::int64_t i, std::int64_t r) { sink(begin + i, packed + r, values[r]); });
    });
  });
}

}  // namespace scape::detail
