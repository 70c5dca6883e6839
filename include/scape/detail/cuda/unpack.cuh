// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Decodes one message per shard and scatters the values, on a stream. See host/unpack.hpp.

#include <scape/detail/arithmetic/message_set.hpp>
#include <scape/detail/arithmetic/replica.hpp>
#include <scape/detail/cuda/mask_index.cuh>
#include <scape/detail/cuda/value_codec.cuh>
#include <scape/detail/cuda/vector.cuh>

namespace scape::detail {

namespace cuda {

//! Applies a window's values with vector accesses. Returns false, having done nothing, unless the
//! window is full and aligned. It touches only vectors with a selected element, and issues their
//! loads before it decodes the message.
template <class Code, class Dense>
__device__ bool apply_vectors(warp_window const& w, shard_entry const& shard,
                              apply_to<Dense> const& sink) {
  constexpr int length = vector_length<pointee<Dense>>, vectors = window_rows / length;
  auto const window = window_at(sink.dense, shard.begin + w.begin, w.length);
  if (w.length < window_length || !takes_vectors(window)) return false;
  auto* const dense = address_of(window);
  auto const offset = [&](int v) { return (v * warp_size + w.lane) * length; };
  bool const overwrites = sink.whole && w.count == window_length;
  warp_window::slice selected[vectors];
  packed_vector<pointee<Dense>> x[vectors];
#pragma unroll
  for (int v = 0; v < vectors; ++v) selected[v] = w.from<length>(offset(v));
#pragma unroll
  // The loads have their own loop, because ptxas would wait for a load placed between two shuffles.
  for (int v = 0; v < vectors; ++v) {
    if (selected[v].bits != 0 && !overwrites) x[v].load(dense + offset(v));
  }
  auto const* const values = decode_window<Code>(w, shard);
#pragma unroll
  for (int v = 0; v < vectors; ++v) {
    if (selected[v].bits == 0) continue;
    auto const* value = values + selected[v].rank;
#pragma unroll
    for (int k = 0; k < length; ++k) {
      if ((selected[v].bits >> k & 1U) != 0) x[v].set(k, followed(sink.whole, x[v][k], *value++));
    }
    x[v].store(dense + offset(v));
  }
  return true;
}
//! Sinks other than apply_to have no vector path, so the caller passes them one value at a time.
template <class Code, class Sink>
__device__ bool apply_vectors(warp_window const&, shard_entry const&, Sink const&) {
  return false;
}

template <class Code, class Sink>
__global__ void __launch_bounds__(window_threads, 4)
    apply(shard_table const __grid_constant__ shards, ranked_mask ranks, bool const* skip,
          bool omit_own, Sink sink) {
  auto const shard = shards.current();
  if (is_skipped(skip) || (omit_own && shard.number == shards.own)) return;
  for_each_window(shard, ranks, [&](warp_window const& w) {
    if (w.count == 0 || apply_vectors<Code>(w, shard, sink)) return;
    auto const* const values = decode_window<Code>(w, shard);
    auto const* const at = w.list();
    w.for_each_value([&](int r) {
      sink(shard.begin + w.begin + at[r], shard.packed + w.packed + r, values[r]);
    });
  });
}

}  // namespace cuda

template <class Sink>
void unpack(caller who, cuda_context const& ctx, masked_shards const& shards,
            message_set const& messages, Sink const& sink) {
  with_code(messages.format, [&]<class Code>(Code) {
    cuda::launch_over_shards(who, ctx, shards, messages, cuda::apply<Code, Sink>, messages.omit_own,
                             sink);
  });
}

}  // namespace scape::detail
