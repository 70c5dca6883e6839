// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Compacts and quantizes the selected values into messages, on the host.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <type_traits>

#include <scape/context/host.hpp>
#include <scape/detail/arithmetic/message_set.hpp>
#include <scape/detail/arithmetic/outliers.hpp>
#include <scape/detail/arithmetic/replica.hpp>
#include <scape/detail/arithmetic/residual.hpp>
#include <scape/detail/host/mask_index.hpp>
#include <scape/detail/host/value_codec.hpp>

namespace scape::detail {

//! Adds coefficient * g to the residual for the non-frozen elements of one window. `g` points to
//! the start of the window, and `residual` to the start of the shard.
template <class T>
void add_gradient(window const& w, mask_word const* trained, float coefficient,
                  T const* SCAPE_RESTRICT g, float* SCAPE_RESTRICT residual) noexcept {
  auto* const e = residual + w.begin;
  auto const add = [=](std::int64_t j) {
    e[j] = fmadd(coefficient, static_cast<float>(g[j]), e[j]);
  };
  if (trained != nullptr) {
    for_each_trained(w, trained, [&](std::int64_t first, std::int64_t last) {
      for (auto i = first - w.begin; i < last - w.begin; ++i) add(i);
    });
  } else if (w.length == window_length) {
    for (std::int64_t i = 0; i < window_length; i += mask_word_bits) {
      prefetch_ahead(g + i);
      for (auto j = i; j < i + mask_word_bits; ++j) add(j);
    }
  } else {
    for (std::int64_t i = 0; i < w.length; ++i) add(i);
  }
}

template <class T>
SCAPE_ALWAYS_INLINE float const* as_floats(T const* values, [[maybe_unused]] std::int64_t n,
                                           [[maybe_unused]] float* room) noexcept {
  if constexpr (std::is_same_v<T, float>) {
    return values;
  } else {
    for (std::int64_t i = 0; i < n; ++i) room[i] = static_cast<float>(values[i]);
    return room;
  }
}

//! The callback with which outlier_limit() surveys an array. It is a struct because nvcc rejects a
//! host lambda in that host-device function.
struct census_of_array {
  float const* values;
  std::int64_t count;
  SCAPE_HOST_DEVICE outlier_census operator()(std::uint32_t threshold) const noexcept {
    outlier_census result;
    for (std::int64_t i = 0; i < count; ++i) result.add(values[i], threshold);
    return result;
  }
};

//! Writes a window's values to `to`, which may be `values`, with their outliers clipped.
SCAPE_COLD inline void clip_outliers(window const& w, wire format, float const* values,
                                     float* to) noexcept {
  census_of_array const census{values, w.count};
  auto const limit = with_code(format, [&]<class Code>(Code) {
    return outlier_limit<Code>(simd::largest_magnitude(values, w.count), census);
  });
  for (std::int64_t i = 0; i < w.lanes(); ++i) to[i] = clipped(values[i], limit);
}

//! Quantizes a window's selected residuals into `message`, and leaves their quantization error in
//! the residual. It also prefetches the next window, so that memory loads overlap with
//! quantization.
template <class T>
void send_window(window const& w, T* residual, message_shape const& shape, std::byte* message,
                 bool clips_outliers) noexcept {
  alignas(64) window_values<> sent;
  alignas(64) window_values<T> taken, rest;
  prefetch_next_window<0, 4>(residual + w.begin);
  alignas(64) window_values<> widened;
  auto const* u = as_floats(w.load<T>(residual, taken), w.lanes(), widened);
  prefetch_next_window<1, 4>(residual + w.begin);
  encode(w, u, sent, shape, message);
  if (clips_outliers && shape.scaled && may_reach(least_outlier, w, u, shape, message)) {
    clip_outliers(w, shape.format, u, widened);
    u = widened;
    encode(w, u, sent, shape, message);
  }
  prefetch_next_window<2, 4>(residual + w.begin);
  for (std::int64_t i = 0; i < w.lanes(); ++i) rest[i] = static_cast<T>(rest_of(u[i], sent[i]));
  w.store<T>(rest, residual);
  prefetch_next_window<3, 4>(residual + w.begin);
}

template <class Visitor>
concept visits_ages = requires(Visitor const& v) {
  v.age;
};

//! Accumulates the gradient into the residual and moves the selected part into the messages.
template <class Gradient, class Visitor>
void pack_with_feedback(caller, host_context const& ctx, masked_shards const& shards,
                        message_set const& messages, error_feedback<Gradient, Visitor> const& in) {
  if (is_skipped(shards.skip)) return;
  for_each_message(shards, messages, [&](shard_message const& m) {
    if (in.only_messages && m.shard == messages.own) return;
    auto const gradient = in.gradient + shards.begin(m.shard);
    auto* const residual = in.residual + shards.begin(m.shard);
    auto const* const trained = shards.trained_block(m.shard);
    for_each_window(ctx, shards, m.shard, in, [&](window const& w) {
      alignas(64) window_values<pointee<Gradient>> room;
      auto const* const g = read_window(gradient, w.begin, w.length, room);
      alignas(64) window_values<> copy;
      if (in.only_messages) std::copy_n(residual + w.begin, w.length, copy);
      auto* const e = in.only_messages ? copy : residual + w.begin;
      auto const local = w.from_zero();
      add_gradient(local, trained == nullptr ? nullptr : trained + w.index * window_words,
                   in.factor(), g, e);
      if (m.shard == messages.own) {
        if constexpr (visits_ages<Visitor>) prefetch_next_window(in.visit_own.age + w.begin);
        for_each_trained(
            w, trained,
            [g, begin = w.begin, visit = in.visit_own](std::int64_t first, std::int64_t last) {
              for (auto i = first; i < last; ++i) visit(i, g[i - begin]);
            });
      }
      if (w.count > 0) send_window(local, e, m.shape, m.data, in.clips_outliers);
    });
  });
}

//! Quantizes the selected elements of a residual into messages, and clips outliers. The gradient
//! must already have been added to the residual.
template <class T>
void pack_residual(caller, host_context const& ctx, masked_shards const& shards,
                   message_set const& messages, T* residual) {
  if (is_skipped(shards.skip)) return;
  for_each_message(shards, messages, [&](shard_message const& m) {
    auto* const e = residual + shards.begin(m.shard);
    windows(ctx, shards.block(m.shard), shards.length(m.shard)).for_each([&](window const& w) {
      if (w.count > 0) send_window(w, e, m.shape, m.data, true);
    });
  });
}

//! Encodes source(element, packed index) for every selected element.
template <class Source>
void pack(caller, host_context const& ctx, masked_shards const& shards, message_set const& messages,
          Source const& source) {
  if (is_skipped(shards.skip)) return;
  for_each_message(shards, messages, [&](shard_message const& m) {
    for_each_window(ctx, shards, m.shard, source, [&](window const& w) {
      if (w.count == 0) return;
      alignas(64) window_values<> values, sent;
      auto const begin = shards.begin(m.shard), packed = m.packed + w.packed;
      w.for_each_set(
          [&](std::int64_t i, std::int64_t r) { values[r] = source(begin + i, packed + r); });
      w.pad(values);
      encode(w, values, sent, m.shape, m.data);
      if constexpr (corrects_values<Source>) {
        if (m.shape.format == wire::float32 ||
            !may_reach(source.risky(), w, values, m.shape, m.data))
          return;
        w.for_each_set([&](std::int64_t i, std::int64_t r) {
          values[r] = source.corrected(begin + i, packed + r, values[r]);
        });
        encode(w, values, sent, m.shape, m.data);
      }
    });
  });
}

}  // namespace scape::detail
