// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Compacts and quantizes the selected values into messages, on a stream. See host/pack.hpp.

#include <cstddef>
#include <cstdint>

#include <scape/detail/cuda/mask_index.cuh>
#include <scape/detail/cuda/value_codec.cuh>
#include <scape/detail/error_feedback.hpp>
#include <scape/detail/message_set.hpp>

namespace scape::detail {

namespace cuda {

template <class Code, class Gradient, class Visitor>
__global__ void __launch_bounds__(window_threads)
    accumulate(shard_table shards, ranked_mask ranks, bool const* skip, mask_word const* trained,
               error_feedback<Gradient, Visitor> in) {
  __shared__ code_rooms rooms;
  if (is_skipped(skip)) return;
  auto const coefficient = in.factor();
  auto const* const gradient = in.gradient;
  auto* const residual = in.residual;
  for_each_window(shards, ranks, [&](int s, warp_window const& w) {
    auto const first = shards.begin[s];
    bool const owns = shards.first + s == shards.own;
    auto const* const bits =
        trained == nullptr ? nullptr : trained + (shards.first + s) * ranks.words_per_shard;
    float u[window_rows];
    std::uint32_t largest = 0;
#pragma unroll
    for (int r = 0; r < window_rows; ++r) {
      auto const j = first + w.element(r);
      bool const set = w.set(r);
      if (!w.inside(r)) continue;
      bool const changes = is_trained(bits, w.element(r));
      u[r] =
          changes ? fmadd(coefficient, static_cast<float>(gradient[j]), residual[j]) : residual[j];
      if (set) largest = max(largest, magnitude_bits(u[r]));
    }
    for (int r = 0; owns && r < window_rows; ++r) {  // apart: a store above would part the loads
      auto const i = w.element(r);
      if (w.inside(r) && is_trained(bits, i)) in.visit_own(i, gradient[first + i]);
    }
    auto* const message = shards.message[s];
    auto const scale = w.count == 0 ? 0U : write_scale<Code>(w, largest, message, shards.scales[s]);
    code_writer<Code> codes(w, message, rooms[threadIdx.x / warp_size]);
#pragma unroll
    for (int r = 0; r < window_rows; ++r) {
      bool const set = w.set(r);
      auto const rank = w.rank(r);
      if (!w.inside(r)) continue;
      if (set) {
        auto const code = Code::encode(u[r], scale);
        codes.put(rank, code);
        u[r] = rest_of(u[r], Code::decode(code, scale));
      }
      residual[first + w.element(r)] = u[r];
    }
    codes.finish();
  });
}

template <class Code, class Source>
__global__ void __launch_bounds__(window_threads)
    encode_selected(shard_table shards, ranked_mask ranks, bool const* skip, Source source) {
  __shared__ code_rooms rooms;
  if (is_skipped(skip)) return;
  for_each_window(shards, ranks, [&](int s, warp_window const& w) {
    if (w.count == 0) return;
    auto const first = shards.begin[s];
    float values[window_rows];
    std::uint32_t largest = 0;
#pragma unroll
    for (int r = 0; r < window_rows; ++r) {
      auto const packed = shards.packed[s] + w.packed + w.rank(r);
      values[r] = w.set(r) ? source(first + w.element(r), packed) : 0.0F;
    }
#pragma unroll
    for (auto const value : values) largest = max(largest, magnitude_bits(value));
    auto const scale = write_scale<Code>(w, largest, shards.message[s], shards.scales[s]);
    code_writer<Code> codes(w, shards.message[s], rooms[threadIdx.x / warp_size]);
#pragma unroll
    for (int r = 0; r < window_rows; ++r) {
      auto const rank = w.rank(r);
      if (w.set(r)) codes.put(rank, Code::encode(values[r], scale));
    }
    codes.finish();
  });
}

}  // namespace cuda

template <class Gradient, class Visitor>
void pack_with_feedback(caller who, cuda_context const& ctx, masked_shards const& shards,
                        message_set const& messages, error_feedback<Gradient, Visitor> const& in) {
  with_code(messages.format, [&]<class Code>(Code) {
    cuda::launch_over_shards(who, ctx, shards, messages, cuda::accumulate<Code, Gradient, Visitor>,
                             shards.trained, in);
  });
}

template <class Source>
void pack(caller who, cuda_context const& ctx, masked_shards const& shards,
          message_set const& messages, Source const& source) {
  with_code(messages.format, [&]<class Code>(Code) {
    cuda::launch_over_shards(who, ctx, shards, messages, cuda::encode_selected<Code, Source>,
                             source);
  });
}

}  // namespace scape::detail
