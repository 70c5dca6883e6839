// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Applies an update rule to the owner's shard, on a stream. See host/update.hpp.

#include <cstdint>

#include <scape/detail/arithmetic/replica.hpp>
#include <scape/detail/arithmetic/update.hpp>
#include <scape/detail/cuda/mask_index.cuh>
#include <scape/detail/cuda/reduce.cuh>
#include <scape/detail/cuda/value_codec.cuh>

namespace scape::detail {

namespace cuda {

//! Applies the update rule to the elements of a window that one lane handles. They must be visited
//! in ascending order.
template <class Rule, class Weights>
struct lane_update {
  update_job<Weights> const& job;
  layout::group_range const* range;
  std::int64_t begin;  //!< the offset of the window in the shard
  window_of<Weights> weights;

  __device__ lane_update(update_job<Weights> const& given, std::int64_t range_count,
                         warp_window const& w)
      : job(given),
        range(range_of(job.ranges, range_count, w.begin)),
        begin(w.begin),
        weights(window_at(job.weights, w.begin, w.length)) {}

  //! Updates the moments of the window's element at `offset`, and returns its new weight in FP32.
  __device__ float step(int offset, pointee<Weights> weight, float sum) {
    auto const i = begin + offset;
    auto const& own = job.own;
    auto const age = own.age[i];
    float m = own.m[i], v = own.v == nullptr ? 0 : own.v[i];
    auto const rest = own.rest == nullptr ? 0 : own.rest[i];
    while (range->range.end <= i) ++range;
    auto const& scalars = job.scalars(range->group);
    auto const tau = static_cast<float>(age);
    auto now = static_cast<float>(weight);
    if (own.rest != nullptr) now += rest;
    auto const u = within(sum * job.mean(*range), scalars.largest_sum);
    if (range->updates) {
      averaged_updates<Rule>::update(scalars, job.arguments(*range), u, tau, m, v, now);
    } else {
      Rule::update(scalars, job.arguments(*range), u, tau, m, v, now);
    }
    own.age[i] = 0;
    own.m[i] = m;
    if (own.v != nullptr) own.v[i] = v;
    return now;
  }
  __device__ void store(int offset, pointee<Weights> weight, float now) const {
    if (job.writes_weights) weights[offset] = weight;
    if (job.own.rest != nullptr) job.own.rest[begin + offset] = now - static_cast<float>(weight);
  }
};

template <class Rule, class Code, class Weights>
__global__ void __launch_bounds__(window_threads, 3)
    update(shard_entry shard, ranked_mask ranks, bool const* skip, std::int64_t range_count,
           update_job<Weights> job, encoded_values values) {
  if (is_skipped(skip)) return;
  constexpr bool whole = Code::bits == 32;
  for_each_window(shard, ranks, [&](warp_window const& w) {
    lane_update<Rule, Weights> lane(job, range_count, w);
    if (w.count == 0) return;
    auto const* const sums = window_sums<Code>(w, shard, values.received, values.sums);
    auto const* const at = w.list();
    // `now` may alias `sums`, which is safe because each sum is read before it is overwritten.
    auto* const now = window_room<float>();
    auto const old = [&](int r) -> pointee<Weights> {
      return job.old_weights == nullptr ? lane.weights[at[r]] : job.old_weights[w.packed + r];
    };
    w.for_each_value([&](int r) { now[r] = lane.step(at[r], old(r), sums[r]); });
    encode_window<Code>(
        w, shard,
        [&](int r) {
          auto const x = change(whole, old(r), now[r]);
          if constexpr (has_half_range<pointee<Weights>> && !whole) {
            if (magnitude_bits(x) >= least_risky<pointee<Weights>>(whole)) {
              return without_overflow(static_cast<float>(old(r)), x, rounding_of<Code>);
            }
          }
          return x;
        },
        [&](int r, float sent) { lane.store(at[r], followed(whole, old(r), sent), now[r]); });
  });
}

template <class Rule, class Weights>
__global__ void __launch_bounds__(window_threads, 3)
    update_packed(shard_entry shard, ranked_mask ranks, bool const* skip, std::int64_t range_count,
                  update_job<Weights> job, packed_values values) {
  if (is_skipped(skip)) return;
  for_each_window(shard, ranks, [&](warp_window const& w) {
    lane_update<Rule, Weights> lane(job, range_count, w);
    auto const* const at = w.list();
    w.for_each_value([&](int r) {
      auto const now = lane.step(at[r], lane.weights[at[r]], values.sums[w.packed + r]);
      if (values.updated == nullptr) {
        lane.store(at[r], static_cast<pointee<Weights>>(now), now);
      } else {
        values.updated[w.packed + r] = now;
      }
    });
  });
}

template <class Kernel, class Job, class Values>
void launch_update(caller who, cuda_context const& ctx, Kernel kernel, masked_shards const& shard,
                   shard_entry const& entry, Job const& job, Values const& values) {
  launch(who, ctx, kernel, blocks_for(who, window_count(entry.length), window_warps),
         window_threads, entry, ranked(shard), shard.skip,
         std::ssize(shard.layout->group_ranges(shard.first)), job, values);
}

}  // namespace cuda

template <class Rule, class Weights>
void update_shard(caller who, cuda_context const& ctx, masked_shards const& shard,
                  update_job<Weights> const& job, encoded_values const& values) {
  with_code(values.format, [&]<class Code>(Code) {
    cuda::launch_update(who, ctx, cuda::update<Rule, Code, Weights>, shard,
                        cuda::first_entry(shard, values.format, values.message), job, values);
  });
}

template <class Rule, class Weights>
void update_shard(caller who, cuda_context const& ctx, masked_shards const& shard,
                  update_job<Weights> const& job, packed_values const& values) {
  cuda::launch_update(who, ctx, cuda::update_packed<Rule, Weights>, shard, {shard.length(0)}, job,
                      values);
}

}  // namespace scape::detail
