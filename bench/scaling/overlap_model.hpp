// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Predicts a step in buckets, which overlaps with the backward pass and the next forward pass.

#include <algorithm>
#include <cstdint>

#include "cost_model.hpp"

namespace scaling {

//! Milliseconds of the parts of a step, before any overlap.
struct bucket_costs {
  int buckets = 1;
  double add = 0;         //!< per bucket, on the stream of the backward pass
  side_work send = {};    //!< per bucket, after that
  double norm = 0;        //!< of the sums, with the small all-gather
  side_work update = {};  //!< per bucket, before its part of the forward pass
  side_work select = {};  //!< the top-k and the mask's all-gather, after the last update
  int group = 1;          //!< buckets that share an all-to-all; `send` has a bucket's part of it
  //! Otherwise a late mask holds up only the side stream.
  bool backward_needs_mask = false;
  //! Otherwise the updates precede the forward pass.
  bool overlap_forward = true;
};

//! What each phase adds to the compute, of which the backward pass is two thirds. Compute is spread
//! evenly over the buckets.
[[nodiscard]] inline phase_milliseconds exposed(machine const& on, bucket_costs const& c) {
  double const buckets = c.buckets, forward = 1e3 * on.compute / 3, backward = 2 * forward;
  // Both passes run beside the side work of all buckets but one.
  auto const delay = [&](side_work const& w, int group = 1) {
    return on.contention * (buckets - 1) * w.kernels + (buckets - group) * w.held;
  };
  phase_milliseconds ms{.rebuild = c.norm};

  auto const updates = buckets * c.update.total();
  auto const forward_end =
      c.overlap_forward
          ? std::max(c.update.total() + forward + delay(c.update), updates + forward / buckets)
          : updates + forward;
  ms.all_gather = forward_end - forward;
  // The top-k reads the residual, so the backward pass waits for it.
  auto const idle = forward_end - updates;
  ms.select = on.host ? c.select.kernels
                      : std::max(on.contention * c.select.kernels, c.select.kernels - idle);

  auto const backward_end = backward + buckets * c.add + delay(c.send, c.group);
  auto const first_ready = backward / buckets + c.add;
  auto const all_sent = [&](double wait) {
    return std::max(backward_end + c.send.kernels + c.group * c.send.transfers,
                    c.group * first_ready + wait + buckets * c.send.total());
  };
  ms.reduce_scatter = all_sent(0) - backward;
  auto const late = std::max(0.0, c.select.total() - idle - ms.select - first_ready);
  auto const wait = c.backward_needs_mask ? late : all_sent(late) - all_sent(0);
  // A backward pass that waits for its transfers anyway loses no more to the mask's kernel.
  auto const slack = all_sent(0) - (backward_end + c.send.kernels + c.group * c.send.transfers);
  ms.mask = std::max(wait, c.select.held - slack);
  return ms;
}

//! The costs of a node's reduce-scatter in buckets, of which each gives a rank `part` sums.
[[nodiscard]] inline bucket_costs node_buckets(machine const& on, int local, int buckets,
                                               double part) {
  double const g = on.gradient_bytes, sent = on.float_sums ? sizeof(float) : g;
  return {.buckets = buckets,
          .add = on.separate_tensors || sent != g ? on.pass((g + sent) * local * part) : 0,
          .send = node_reduce_scatter(on, local, part, sent)};
}

//! A step with options.buckets, on nodes of `local` ranks that sync
//! densely; 1 is flat sync. Besides those of predict(), these passes move bytes per element:
//!
//!     norm, add   g, and g + 8; in a hierarchy on the float sums of the rank's part
//!     pack        1/8 + 8 s + w d
//!     hierarchy   g + 4 / local for the node's sum; separate tensors add 2 g into the dense
//!                 buffer. On CUDA the seals take about 3 g, and staging the weights 2 g
[[nodiscard]] inline step_prediction predict_buckets(machine const& on, std::int64_t elements,
                                                     int ranks, int local, int buckets,
                                                     scape::layout_options const& shape,
                                                     scape::sparse_optimizer_options const& o) {
  constexpr std::int64_t alignment = 128;
  auto const share = [](std::int64_t all, std::int64_t parts) { return (all + parts - 1) / parts; };
  buckets = static_cast<int>(std::min<std::int64_t>(buckets, share(elements, alignment)));
  auto const peers = ranks / local;
  auto const part = share(elements, local);
  scape::layout const bucket(share(part, buckets), peers, shape);

  auto between = on.network;
  if (local > 1) between.ranks_per_node = 1;
  auto const gather = [&](std::int64_t bytes) { return on.gather(between, peers, bytes); };
  // Without a network, predict() gives the times of the kernels.
  auto offline = on;
  offline.network = {};
  auto unclipped = o;
  unclipped.max_norm = 0;
  auto const one = predict(offline, bucket, o);
  auto const rule = predict(offline, bucket, unclipped).milliseconds.rebuild;
  auto p = predict(offline, scape::layout(part, peers, shape), o);
  p.ranks = ranks;
  p.bytes.values = buckets * one.bytes.values;
  p.bytes.weights = buckets * one.bytes.weights;

  auto const n = static_cast<double>(bucket.size());
  auto const message = static_cast<double>(one.bytes.values) / std::max(1, peers - 1);
  double const g = on.gradient_bytes, summand = local > 1 ? sizeof(float) : g;
  auto const touched = touched_sectors(one.density, 8, shape.block_length);
  auto const add_and_pack = on.intake(n, summand, o.damping) +
                            on.pass((summand + 0.125 + 8 * touched) * n + peers * message);
  bucket_costs c{.buckets = buckets,
                 .send = {.transfers = 1e3 * between.all_to_all(peers, message)},
                 .norm = buckets * (one.milliseconds.rebuild - rule) + gather(p.bytes.control),
                 .update = {rule + one.milliseconds.all_gather, gather(one.bytes.weights)},
                 .select = {p.milliseconds.select, gather(p.bytes.mask)},
                 .backward_needs_mask = local == 1 && o.lag == 1,
                 .overlap_forward = o.overlap_forward && !on.host && !between.through_host};
  c.select.transfers += on.basis_trips(between, peers, o.damping);
  if (!c.overlap_forward) c.update.transfers = gather(p.bytes.weights) / buckets;  // they share one
  if (o.chunks > 0) {
    c.group = static_cast<int>(share(buckets, o.chunks));
  } else if (!on.host && one.bytes.values > 0) {
    c.group = static_cast<int>(std::clamp<std::int64_t>(
        scape::detail::shared_collective_bytes / one.bytes.values, 1, buckets));
  }
  if (!on.host) c.send.transfers = 1e3 * between.all_to_all(peers, c.group * message) / c.group;
  // On and through the host the all-to-alls share one trip. On it, without a norm, so do the flags.
  auto const shared_trip = on.host || between.through_host ? 1e3 * between.trip(peers) : 0;
  c.send.transfers -= shared_trip / (on.host ? 1 : c.group);
  if (on.host && o.max_norm == 0) c.norm = 0;
  for (auto* const work : {&c.send, &c.update, &c.select}) work->held = on.held(work->transfers);
  if (local == 1) {
    c.add = add_and_pack;
  } else {
    auto const dense = node_buckets(on, local, buckets, n);
    c.add = dense.add;
    c.send.kernels = add_and_pack;
    c.send += dense.send;
    c.norm += 1e3 * on.network.exchange(local, 0);
    c.update += node_all_gather(on, local, n);
  }
  p.milliseconds = exposed(on, c);
  p.milliseconds.reduce_scatter += shared_trip;
  return p;
}

}  // namespace scaling
