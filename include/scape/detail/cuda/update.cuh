// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Applies an update rule to the owner's shard, on a stream. See host/update.hpp.

#include <cstddef>
#include <cstdint>

#include <scape/detail/cuda/mask_index.cuh>
#include <scape/detail/cuda/reduce.cuh>
#include <scape/detail/cuda/value_codec.cuh>
#include <scape/detail/message_set.hpp>
#include <scape/detail/replica.hpp>
#include <scape/detail/staleness.hpp>
#include <scape/detail/update.hpp>

namespace scape::detail {

namespace cuda {

//! The range that has element i of the shard.
[[nodiscard]] __device__ inline layout::group_range const* range_of(
    layout::group_range const* ranges, std::int64_t count, std::int64_t i) {
  std::int64_t first = 0;
  for (auto last = count - 1; first < last;) {
    auto const middle = (first + last) / 2;
    if (ranges[middle].range.end <= i) {
      first = middle + 1;
    } else {
      last = middle;
    }
  }
  return ranges + first;
}

//! Updates the moments of one lane's coordinates of a window, in ascending order.
template <class Rule, class Gradient, class Weight>
struct lane_update {
  update_job<Gradient, Weight> const& job;
  mask_word const* trained;
  layout::group_range const* range;

  __device__ void observe(std::int64_t i, bool set) const {
    if constexpr (observing_rule<Rule>) {
      auto const tau = job.own.age[i];
      auto const h =
          within(static_cast<float>(job.gradient[i]) * job.state->observed, largest_gradient);
      if (is_trained(trained, i) && (tau <= longest_silence || h != 0) && !(set && tau == 1)) {
        Rule::observe(job.state->scalars, h, job.own.v[i]);
      }
    }
  }
  //! Returns the new weight.
  __device__ float step(std::int64_t i, float sum) {
    auto const& own = job.own;
    auto const& scalars = job.state->scalars;
    auto const tau = static_cast<float>(own.age[i]);
    own.age[i] = 0;
    while (range->range.end <= i) ++range;
    float m = own.m[i], v = own.v == nullptr ? 0 : own.v[i];
    auto now = static_cast<float>(job.weights[i]);
    if (own.rest != nullptr) now += own.rest[i];
    Rule::update(scalars, job.groups[range->group],
                 within(sum * job.state->mean, scalars.largest_sum), tau, m, v, now);
    own.m[i] = m;
    if (own.v != nullptr) own.v[i] = v;
    return now;
  }
  __device__ void store(std::int64_t i, Weight weight, float now) const {
    job.weights[i] = weight;
    if (job.own.rest != nullptr) job.own.rest[i] = now - static_cast<float>(weight);
  }
};

template <class Rule, class Code, class Gradient, class Weight>
__global__ void __launch_bounds__(window_threads)
    update(shard_table shard, ranked_mask ranks, bool const* skip, mask_word const* trained,
           std::int64_t range_count, update_job<Gradient, Weight> job, received_messages received) {
  __shared__ code_rooms rooms;
  if (is_skipped(skip)) return;
  constexpr bool whole = Code::bits == 32;
  summed_messages<Code> const sums{received, shard.scales[0]};
  for_each_window(shard, ranks, [&](int, warp_window const& w) {
    lane_update<Rule, Gradient, Weight> lane{job, trained,
                                             range_of(job.ranges, range_count, w.begin)};
    float now[window_rows];
    std::uint32_t largest = 0;
#pragma unroll
    for (int r = 0; r < window_rows; ++r) {
      bool const set = w.set(r);
      auto const rank = w.rank(r);
      if (!w.inside(r)) continue;
      auto const i = w.element(r);
      lane.observe(i, set);
      if (!set) continue;
      now[r] = lane.step(i, sums(w, rank));
      largest = max(largest, magnitude_bits(change(whole, job.weights[i], now[r])));
    }
    if (w.count == 0) return;
    auto const scale = write_scale<Code>(w, largest, shard.message[0], shard.scales[0]);
    code_writer<Code> codes(w, shard.message[0], rooms[threadIdx.x / warp_size]);
#pragma unroll
    for (int r = 0; r < window_rows; ++r) {
      bool const set = w.set(r);
      auto const rank = w.rank(r);
      if (!set) continue;
      auto const i = w.element(r);
      auto const old = job.weights[i];
      auto const code = Code::encode(change(whole, old, now[r]), scale);
      codes.put(rank, code);
      lane.store(i, followed(whole, old, Code::decode(code, scale)), now[r]);
    }
    codes.finish();
  });
}

template <class Rule, class Gradient, class Weight>
__global__ void __launch_bounds__(window_threads)
    update_packed(shard_table shard, ranked_mask ranks, bool const* skip, mask_word const* trained,
                  std::int64_t range_count, update_job<Gradient, Weight> job,
                  packed_values values) {
  if (is_skipped(skip)) return;
  for_each_window(shard, ranks, [&](int, warp_window const& w) {
    lane_update<Rule, Gradient, Weight> lane{job, trained,
                                             range_of(job.ranges, range_count, w.begin)};
    for (int r = 0; r < window_rows; ++r) {
      bool const set = w.set(r);
      auto const packed = w.packed + w.rank(r);
      if (!w.inside(r)) continue;
      auto const i = w.element(r);
      lane.observe(i, set);
      if (!set) continue;
      auto const now = lane.step(i, values.sums[packed]);
      if (values.updated == nullptr) {
        lane.store(i, static_cast<Weight>(now), now);
      } else {
        values.updated[packed] = now;
      }
    }
  });
}

}  // namespace cuda

template <class Rule, class Gradient, class Weight>
void update_shard(caller who, cuda_context const& ctx, masked_shards const& shard,
                  update_job<Gradient, Weight> const& job, encoded_values const& values) {
  with_code(values.format, [&]<class Code>(Code) {
    cuda::launch_over_shards(who, ctx, shard, {values.format, values.message},
                             cuda::update<Rule, Code, Gradient, Weight>, shard.trained,
                             std::ssize(shard.layout->group_ranges(shard.first)), job,
                             values.received);
  });
}

template <class Rule, class Gradient, class Weight>
void update_shard(caller who, cuda_context const& ctx, masked_shards const& shard,
                  update_job<Gradient, Weight> const& job, packed_values const& values) {
  cuda::launch_over_shards(who, ctx, shard, no_messages,
                           cuda::update_packed<Rule, Gradient, Weight>, shard.trained,
                           std::ssize(shard.layout->group_ranges(shard.first)), job, values);
}

}  // namespace scape::detail
