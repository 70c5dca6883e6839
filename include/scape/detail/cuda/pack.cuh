// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Compacts and quantizes the selected values into messages, on a stream. See host/pack.hpp.

#include <cstdint>

#include <scape/detail/arithmetic/message_set.hpp>
#include <scape/detail/arithmetic/replica.hpp>
#include <scape/detail/arithmetic/residual.hpp>
#include <scape/detail/base/tensor_view.hpp>
#include <scape/detail/cuda/mask_index.cuh>
#include <scape/detail/cuda/value_codec.cuh>
#include <scape/detail/cuda/vector.cuh>

namespace scape::detail {

namespace cuda {

//! A visitor that changes nothing but age[i], so that it can work on a copy in registers.
template <class Visitor>
concept age_visitor = requires(Visitor visitor, std::uint16_t* age) {
  visitor.age = age;
};

//! Calls visit(i + k, gradient[k]) for the elements of one vector.
template <class Visitor, class Gradient, int N>
__device__ void visit_vector(Visitor const& visit, std::int64_t i,
                             packed_vector<Gradient, N> const& gradient) {
  if constexpr (age_visitor<Visitor>) {
    packed_vector<std::uint16_t, N> ages;
    ages.load(visit.age + i);
#pragma unroll
    for (int k = 0; k < N; ++k) {
      auto age = ages[k];
      auto local = visit;
      local.age = &age;
      local(0, gradient[k]);
      ages.set(k, age);
    }
    ages.store(visit.age + i);
  } else {
#pragma unroll
    for (int k = 0; k < N; ++k) visit(i + k, gradient[k]);
  }
}

//! Writes u = coefficient * gradient + residual for a full, aligned window without frozen elements.
//! The pointers in `in` point to the start of the shard, and `gradient` to the start of the window.
//! All loads are issued before the first result is used, to hide their latency.
template <class Gradient, class Visitor>
__device__ void add_vectors(warp_window const& w, error_feedback<Gradient, Visitor> const& in,
                            pointee<Gradient> const* gradient, bool owns, float* u) {
  constexpr int length = vector_length<pointee<Gradient>>, vectors = window_rows / length;
  constexpr int floats = vector_length<float>, parts = length / floats;
  auto const offset = [&](int v, int part) {
    return (v * warp_size + w.lane) * length + part * floats;
  };
  packed_vector<pointee<Gradient>> g[vectors];
  packed_vector<float> e[vectors][parts];
#pragma unroll
  for (int v = 0; v < vectors; ++v) {
    g[v].load(gradient + offset(v, 0));
#pragma unroll
    for (int p = 0; p < parts; ++p) e[v][p].load(in.residual + w.begin + offset(v, p));
  }
#pragma unroll
  for (int v = 0; v < vectors; ++v) {
#pragma unroll
    for (int p = 0; p < parts; ++p) {
#pragma unroll
      for (int k = 0; k < floats; ++k) {
        e[v][p].set(k, fmadd(in.coefficient, static_cast<float>(g[v][p * floats + k]), e[v][p][k]));
      }
      e[v][p].store(u + offset(v, p));
    }
  }
  if (!owns) return;
#pragma unroll
  for (int v = 0; v < vectors; ++v) visit_vector(in.visit_own, w.begin + offset(v, 0), g[v]);
}

//! The fallback of add_vectors() for partial, unaligned or partly frozen windows. It handles four
//! rows of 32 elements at a time. `trained` is the lane_bits() of the mask of non-frozen elements.
template <class Gradient, class Visitor>
__device__ void add_rows(warp_window const& w, error_feedback<Gradient, Visitor> const& in,
                         window_of<Gradient> const& gradient, bool owns, unsigned trained,
                         float* u) {
  constexpr int rows = 4;
#pragma unroll 1
  for (int first = 0; first * warp_size < w.length; first += rows) {
    pointee<Gradient> g[rows];
    float e[rows];
    bool changes[rows];
#pragma unroll
    for (int r = 0; r < rows; ++r) {
      auto const bits = __shfl_sync(~0U, trained, 2 * (first + r) + (w.lane >> 4));
      changes[r] = w.inside(first + r) && (bits >> (w.lane & 15) & 1U) != 0;
      g[r] = changes[r] ? gradient[(first + r) * warp_size + w.lane] : pointee<Gradient>();
      e[r] = w.inside(first + r) ? in.residual[w.element(first + r)] : 0.0F;
    }
#pragma unroll
    for (int r = 0; r < rows; ++r) {
      u[(first + r) * warp_size + w.lane] =
          changes[r] ? fmadd(in.coefficient, static_cast<float>(g[r]), e[r]) : e[r];
      if (owns && changes[r]) in.visit_own(w.element(first + r), g[r]);
    }
  }
}

//! Adds the gradient to the residual and quantizes the selected values into messages. Each window
//! is staged in shared memory, so that its selected values can be spread evenly over the lanes.
template <class Code, class Gradient, class Visitor>
__global__ void __launch_bounds__(window_threads, 3)
    accumulate(shard_table const __grid_constant__ shards, ranked_mask ranks, bool const* skip,
               mask_word const* trained, error_feedback<Gradient, Visitor> in) {
  if (is_skipped(skip)) return;
  auto const shard = shards.current();
  bool const owns = shard.number == shards.own;
  in.coefficient = in.factor();
  in.gradient = in.gradient + shard.begin;
  in.residual += shard.begin;
  bool aligned = are_vector_aligned(in.residual);
  if constexpr (age_visitor<Visitor>) aligned = aligned && are_vector_aligned(in.visit_own.age);
  for_each_window(shard, ranks, [&](warp_window const& w) {
    constexpr unsigned all = 0xffff;
    auto changing = all;
    auto const gradient = window_at(in.gradient, w.begin, w.length);
    bool whole = aligned && w.length == window_length && takes_vectors(gradient);
    if (trained != nullptr) {
      changing = lane_bits(trained + shard.number * ranks.words_per_shard, shard.length, w.index);
      if (__all_sync(~0U, (changing | w.bits) == 0)) return;
      whole = __all_sync(~0U, whole && changing == all);
    }
    auto* const u = window_room<float>();
    whole ? add_vectors(w, in, address_of(gradient), owns, u)
          : add_rows(w, in, gradient, owns, changing, u);
    if (w.count > 0) {
      auto const* const at = w.list();
      encode_window<Code>(
          w, shard, [&](int r) -> float& { return u[at[r]]; },
          [&](int r, float sent) { u[at[r]] = rest_of(u[at[r]], sent); }, in.clips_outliers);
    }
    __syncwarp();
    auto* const residual = in.residual + w.begin;
    if (whole) {
#pragma unroll
      for (int v = 0; v < window_rows / vector_length<float>; ++v) {
        auto const i = (v * warp_size + w.lane) * vector_length<float>;
        packed_vector<float> kept;
        kept.load(u + i);
        kept.store(residual + i);
      }
    } else {
#pragma unroll 1
      for (int i = w.lane; i < w.length; i += warp_size) residual[i] = u[i];
    }
  });
}

//! Quantizes the selected residuals into messages and leaves their quantization error in the
//! residual. Unselected elements are neither read nor written.
template <class Code, class T>
__global__ void __launch_bounds__(window_threads, 4)
    send_selected(shard_table const __grid_constant__ shards, ranked_mask ranks, bool const* skip,
                  T* residual) {
  if (is_skipped(skip)) return;
  auto const shard = shards.current();
  for_each_window(shard, ranks, [&](warp_window const& w) {
    if (w.count == 0) return;
    auto const* const at = w.list();
    auto* const e = residual + shard.begin + w.begin;
    auto* const u = window_room<float>();
    w.for_each_value<4>([&](int r) { u[r] = static_cast<float>(e[at[r]]); });
    encode_window<Code>(
        w, shard, [&](int r) -> float& { return u[r]; },
        [&](int r, float sent) { e[at[r]] = static_cast<T>(rest_of(u[r], sent)); }, true);
  });
}

template <class Code, class Source>
__global__ void __launch_bounds__(window_threads)
    encode_selected(shard_table const __grid_constant__ shards, ranked_mask ranks, bool const* skip,
                    Source source) {
  if (is_skipped(skip)) return;
  auto const shard = shards.current();
  for_each_window(shard, ranks, [&](warp_window const& w) {
    if (w.count == 0) return;
    auto const* const at = w.list();
    auto* const values = window_room<float>();
    w.for_each_value<4>([&](int r) {
      values[r] = source(shard.begin + w.begin + at[r], shard.packed + w.packed + r);
    });
    auto const value = [&](int r) { return values[r]; };
    [[maybe_unused]] auto const scale = encode_window<Code>(w, shard, value, ignore_element());
    if constexpr (corrects_values<Source> && Code::shift > 0) {
      auto const largest =
          Code::scaled && Code::bits > 2 ? scale << 23 : largest_magnitude(w, value);
      if (largest < source.risky()) return;
      w.for_each_value([&](int r) {
        values[r] =
            source.corrected(shard.begin + w.begin + at[r], shard.packed + w.packed + r, values[r]);
      });
      encode_window<Code>(w, shard, value, ignore_element());
    }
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

template <class T>
void pack_residual(caller who, cuda_context const& ctx, masked_shards const& shards,
                   message_set const& messages, T* residual) {
  with_code(messages.format, [&]<class Code>(Code) {
    cuda::launch_over_shards(who, ctx, shards, messages, cuda::send_selected<Code, T>, residual);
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
