// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Decodes one message per shard and scatters the values, on the host.

#include <cstdint>

#include <scape/context/host.hpp>
#include <scape/detail/arithmetic/message_set.hpp>
#include <scape/detail/arithmetic/replica.hpp>
#include <scape/detail/host/mask_index.hpp>
#include <scape/detail/host/value_codec.hpp>

namespace scape::detail {

//! Passes each decoded value of a window to `sink`. `begin` is the index of the shard's first
//! element, and `packed` is the number of selected values before the window.
template <class Sink>
void apply_window(window const& w, std::int64_t begin, std::int64_t packed, float const* values,
                  Sink const& sink) {
  w.for_each_set([=](std::int64_t i, std::int64_t r) { sink(begin + i, packed + r, values[r]); });
}
//! This overload for tensor tables looks up the tensor once per window instead of once per element.
template <class T>
void apply_window(window const& w, std::int64_t begin, std::int64_t packed, float const* values,
                  apply_to<tensor_view<T>> const& sink) {
  apply_to<tensor_window<T>> const within{window_at(sink.dense, begin + w.begin, w.length),
                                          sink.whole};
  apply_window(w.from_zero(), 0, packed, values, within);
}

//! Adds a message's values to FP32 data with vector instructions, or returns false without doing
//! anything if that would not be faster. Windows that are partial or span several tensors go to the
//! fallback listed(window).
template <permutable Dense, class Listed>
bool add_by_vectors(host_context const& ctx, masked_shards const& shards, shard_message const& m,
                    apply_to<Dense> const& sink, Listed const& listed) {
  // For float32, decode() may return a pointer into the message, and expand_add() would read past
  // its end.
  if (sink.whole || m.shape.format == wire::float32) return false;
  if (!pays_to_permute<Dense>(shards, m.shard)) return false;
  auto const add = [&](window const& w, float* to) {
    alignas(64) float room[window_length + vector_lanes];
    simd::expand_add(w.words, decode(w, m.shape, m.data, room), to);
  };
  windows(ctx, shards.block(m.shard), shards.length(m.shard))
      .for_each_whole(sink.dense + shards.begin(m.shard), add, listed);
  return true;
}

//! Calls sink(element, packed index, value) for every selected element.
template <class Sink>
void unpack(caller, host_context const& ctx, masked_shards const& shards,
            message_set const& messages, Sink const& sink) {
  if (is_skipped(shards.skip)) return;
  for_each_message(shards, messages, [&](shard_message const& m) {
    if (messages.omit_own && m.shard == messages.own) return;
    auto const listed = [&](window const& w) {
      if (w.count == 0) return;
      alignas(64) window_values<> room;
      apply_window(w, shards.begin(m.shard), m.packed + w.packed, decode(w, m.shape, m.data, room),
                   sink);
    };
    if constexpr (requires { add_by_vectors(ctx, shards, m, sink, listed); }) {
      if (add_by_vectors(ctx, shards, m, sink, listed)) return;
    }
    for_each_window(ctx, shards, m.shard, sink, listed);
  });
}

}  // namespace scape::detail
