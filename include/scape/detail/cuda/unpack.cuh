// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Decodes one message per shard and scatters the values, on a stream. See host/unpack.hpp.

#include <cstdint>

#include <scape/detail/cuda/mask_index.cuh>
#include <scape/detail/cuda/value_codec.cuh>
#include <scape/detail/message_set.hpp>

namespace scape::detail {

namespace cuda {

template <class Code, class Sink>
__global__ void __launch_bounds__(window_threads)
    apply(shard_table shards, ranked_mask ranks, bool const* skip, bool omit_own, Sink sink) {
  if (is_skipped(skip)) return;
  for_each_window(shards, ranks, [&](int s, warp_window const& w) {
    if ((omit_own && shards.first + s == shards.own) || w.count == 0) return;
    auto const* const message = shards.message[s];
    auto const scale = read_scale<Code>(message, shards.scales[s], w.index);
    for (int r = 0; r < window_rows; ++r) {
      bool const set = w.set(r);
      auto const rank = w.rank(r);
      if (!set) continue;
      sink(shards.begin[s] + w.element(r), shards.packed[s] + w.packed + rank,
           read_value<Code>(message, w.place + rank, scale));
    }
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
