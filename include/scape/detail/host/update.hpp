// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Applies an update rule to the selected coordinates of the owner's shard, on the host.

#include <algorithm>
#include <cstdint>
#include <span>

#include <scape/context/host.hpp>
#include <scape/detail/arithmetic/replica.hpp>
#include <scape/detail/arithmetic/staleness.hpp>
#include <scape/detail/arithmetic/update.hpp>
#include <scape/detail/host/mask_index.hpp>
#include <scape/detail/host/reduce.hpp>
#include <scape/detail/host/value_codec.hpp>

namespace scape::detail {

//! Returns the window's selected elements as a contiguous, writable array: within `in` if all are
//! selected, and otherwise copied to `room`.
inline float* copied(window const& w, float* in, float* room) noexcept {
  if (w.dense()) return in + w.begin;
  w.load<float>(in, room);
  return room;
}

//! The window's part of a shard's packed values, with the last one repeated up to lanes().
template <class T>
T const* padded(window const& w, T const* packed, T* room) noexcept {
  if (w.count == w.lanes()) return packed + w.packed;
  std::fill_n(room + w.lanes() - vector_lanes, vector_lanes, packed[w.packed + w.count - 1]);
  std::copy_n(packed + w.packed, w.count, room);
  return room;
}

template <class Rule>
void update_run(rule_scalars const& SCAPE_RESTRICT c, group_arguments const& SCAPE_RESTRICT group,
                float mean, std::int64_t n, float const* SCAPE_RESTRICT sums,
                std::uint16_t const* SCAPE_RESTRICT tau, float* SCAPE_RESTRICT m,
                float* SCAPE_RESTRICT v, float* SCAPE_RESTRICT w) noexcept {
  auto const most = c.largest_sum;
  // If every staleness is 1, as in a dense step, the terms that depend only on it can be hoisted.
  if (all_one(tau, n)) {
    auto const one = static_cast<float>(tau[0]);  // a literal 1 would stop GCC from vectorizing
    for (std::int64_t i = 0; i < n; ++i) {
      Rule::update(c, group, within(sums[i] * mean, most), one, m[i], v[i], w[i]);
    }
  } else {
    for (std::int64_t i = 0; i < n; ++i) {
      Rule::update(c, group, within(sums[i] * mean, most), static_cast<float>(tau[i]), m[i], v[i],
                   w[i]);
    }
  }
}

inline void clear_ages(window const& w, std::uint16_t* ages) noexcept {
  static constexpr window_values<std::uint16_t> zeros = {};
  w.store(zeros, ages);
}

//! Applies the quantized update `sent` to the old weights `replica`, and stores the result in
//! `weights`, which is null if the update is applied later. `rest` receives the quantization error:
//! the exact new weights `now` minus that result.
template <class Weight, class Weights>
void store_weights(window const& w, bool whole, float const* SCAPE_RESTRICT sent,
                   float const* SCAPE_RESTRICT now, Weight const* replica, Weights const* weights,
                   float* rest) noexcept {
  alignas(64) window_values<Weight> moved;
  alignas(64) window_values<> lacking;
  auto const n = w.lanes();
  if (n <= 0) return;  // or GCC warns that the arrays may be uninitialized
  for (std::int64_t i = 0; i < n; ++i) moved[i] = followed(whole, replica[i], sent[i]);
  if (weights != nullptr) w.store<Weight>(moved, *weights);
  if (rest == nullptr) return;
  for (std::int64_t i = 0; i < n; ++i) lacking[i] = now[i] - static_cast<float>(moved[i]);
  w.store<float>(lacking, rest);
}

//! Reads a window's summed gradients and writes its new weights, for encoded messages or plain
//! floats.
template <class Values>
struct window_io;

template <>
struct window_io<encoded_values> {
  encoded_values values;
  message_shape shape;

  window_io(encoded_values const& encoded, masked_shards const& shard)
      : values(encoded), shape(encoded.format, shard.length(0), shard.count(0)) {}
  float const* read_sums(window const& w, float* room) const noexcept {
    return sum_messages(w, shape, values.received, room);
  }
  template <class Weight, class Weights>
  SCAPE_NOINLINE void write(window const& w, float const* now, Weight const* replica,
                            Weights const* weights, float* rest) const noexcept {
    alignas(64) window_values<> delta, sent;
    bool const whole = shape.format == wire::float32;
    for (std::int64_t i = 0; !whole && i < w.lanes(); ++i)
      delta[i] = change(false, replica[i], now[i]);
    encode(w, whole ? now : delta, sent, shape, values.message);
    if (has_half_range<Weight> && !whole &&
        may_reach(least_risky<Weight>(false), w, delta, shape, values.message)) {
      for (std::int64_t i = 0; i < w.count; ++i) {
        delta[i] =
            without_overflow(static_cast<float>(replica[i]), delta[i], shift_of(shape.format));
      }
      encode(w, delta, sent, shape, values.message);
    }
    store_weights(w, whole, sent, now, replica, weights, rest);
  }
};

template <>
struct window_io<packed_values> {
  packed_values values;

  window_io(packed_values const& packed, masked_shards const&) : values(packed) {}
  float const* read_sums(window const& w, float* room) const noexcept {
    return padded(w, values.sums, room);
  }
  template <class Weight, class Weights>
  void write(window const& w, float const* now, Weight const* replica, Weights const* weights,
             float* rest) const noexcept {
    if (values.updated == nullptr) return store_weights(w, true, now, now, replica, weights, rest);
    std::copy_n(now, w.count, values.updated + w.packed);
  }
};

//! Prefetches one eighth of the next window's optimizer state, and of its weights unless the pass
//! reads a packed copy. update_shard() spreads the eight calls between its stages.
template <int Part, class Job>
SCAPE_ALWAYS_INLINE void prefetch_state(window const& w, Job const& job) noexcept {
  w.prefetch<Part, 8>(job.own.m, job.own.v, job.own.age, job.own.rest);
  if (job.old_weights == nullptr) w.prefetch<Part, 8>(job.weights);
}

//! Applies the update rule to the selected elements of this rank's shard, and resets their
//! staleness to 0. The staleness counters must already include this step.
template <class Rule, class Weights, class Values>
void update_shard(caller, host_context const& ctx, masked_shards const& shard,
                  update_job<Weights> const& job, Values const& values) {
  using weight = pointee<Weights>;
  if (is_skipped(shard.skip)) return;
  auto const ranges = shard.layout->group_ranges(shard.first);
  auto const own = job.own;
  auto const weights = job.weights;
  window_io<Values> const io(values, shard);
  windows(ctx, shard.mask, shard.length(0)).for_each([&](window const& w) {
    prefetch_state<0>(w, job);
    if (w.count == 0) return;
    alignas(64) window_values<> u, room[4];
    alignas(64) window_values<std::uint16_t> ages;
    alignas(64) window_values<weight> old;
    auto const n = w.lanes();
    auto const* const sums = io.read_sums(w, u);
    prefetch_state<1>(w, job);
    auto* const m = copied(w, own.m, room[0]);
    auto* const v = Rule::keeps_second_moment ? copied(w, own.v, room[1]) : room[1];
    prefetch_state<2>(w, job);
    auto const* const tau = w.load(own.age, ages);
    auto const* const replica =
        job.old_weights == nullptr ? w.load<weight>(weights, old) : padded(w, job.old_weights, old);
    auto* const now = room[2];
    for (std::int64_t i = 0; i < n; ++i) now[i] = static_cast<float>(replica[i]);
    prefetch_state<3>(w, job);
    if (own.rest != nullptr) {
      auto const* const rest = w.load<float>(own.rest, room[3]);
      for (std::int64_t i = 0; i < n; ++i) now[i] += rest[i];
    }
    prefetch_state<4>(w, job);
    for_each_group(w, ranges, [&](auto const& range, std::int64_t first, std::int64_t last) {
      auto* const run = range.updates ? update_run<averaged_updates<Rule>> : update_run<Rule>;
      run(job.scalars(range.group), job.arguments(range), job.mean(range), last - first,
          sums + first, tau + first, m + first, v + first, now + first);
    });
    prefetch_state<5>(w, job);
    w.store(m, own.m);
    if (Rule::keeps_second_moment) w.store(v, own.v);
    prefetch_state<6>(w, job);
    clear_ages(w, own.age);
    io.write(w, now, replica, job.writes_weights ? &weights : nullptr, own.rest);
    prefetch_state<7>(w, job);
  });
}

}  // namespace scape::detail
