// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Predicts a step with options.delay, whose exchange and update run beside the next one's compute.

#include <algorithm>
#include <cstdint>

#include "cluster_model.hpp"
#include "overlap_model.hpp"

namespace scaling {

//! On nodes of `local` ranks that sync densely; 1 is flat sync. The trainer waits for the passes
//! over gradient and weights, and for the node's all-gather. With buckets, the node's
//! reduce-scatter runs beside the backward pass. `rebuild` is what the step in flight takes from
//! the compute beside it, and `mask` the wait for that step.
[[nodiscard]] inline step_prediction predict_delayed(machine const& on, std::int64_t elements,
                                                     int ranks, int local,
                                                     scape::layout_options const& shape,
                                                     scape::sparse_optimizer_options const& o) {
  auto offline = on;  // gives the times of the kernels
  offline.network = {};
  auto p = predict_part(offline, elements, ranks, local, shape, o);
  auto& ms = p.milliseconds;
  if (local > 1) {
    auto const part = static_cast<double>(elements) / local;
    ms.reduce_scatter +=
        o.buckets > 0
            ? exposed(on, node_buckets(on, local, o.buckets, part / o.buckets)).reduce_scatter
            : node_reduce_scatter(on, local, part, on.gradient_bytes).total();
    ms.all_gather += node_all_gather(on, local, part).total();
  }

  auto between = on.network;
  if (local > 1) between.ranks_per_node = 1;
  auto const peers = ranks / local;
  auto const gather = [&](std::int64_t bytes) { return on.gather(between, peers, bytes); };
  auto const message = static_cast<double>(p.bytes.values) / std::max(1, peers - 1);
  side_work beside{ms.rebuild + ms.select, 1e3 * between.all_to_all(peers, message) +
                                               gather(p.bytes.weights + p.bytes.mask)};
  if (o.max_norm > 0 || !on.host) beside.transfers += gather(p.bytes.control);
  if (p.bytes.mask > 0 && !on.host) beside.transfers += on.further_gather(between, peers);
  beside.transfers += on.basis_trips(between, peers, o.damping);

  // The own shard's selected weights are copied, and get their changes with the other shards.
  auto const shard = static_cast<double>(elements) / ranks;
  auto const moved = o.damping > 0 ? 4 : 12;  // damping's pass covers the own shard already
  ms.all_gather +=
      on.pass((moved * touched_sectors(p.density, 8, shape.block_length) + 4 * p.density) * shard);
  ms.select = 0;
  ms.rebuild = on.contention * beside.kernels + on.held(beside.transfers);
  ms.mask = std::max(0.0, beside.total() - p.compute - ms.rebuild);
  return p;
}

//! A step in the mode that the options choose, with `local` as above.
[[nodiscard]] inline step_prediction predict_step(machine const& on, std::int64_t elements,
                                                  int ranks, int local,
                                                  scape::layout_options const& shape,
                                                  scape::sparse_optimizer_options const& o) {
  if (o.delay > 0 || o.buckets > 0) {
    auto p = o.delay > 0 ? predict_delayed(on, elements, ranks, local, shape, o)
                         : predict_buckets(on, elements, ranks, local, o.buckets, shape, o);
    if (o.buckets > 0 && local == 1) {
      double const n = static_cast<double>(elements), g = on.gradient_bytes;
      p.milliseconds.reduce_scatter +=
          (on.micro_batches - 1) * (on.pass(g * n) + on.intake(n, g, o.damping));
    }
    return p;
  }
  return local == 1 ? predict(on, scape::layout(elements, ranks, shape), o)
                    : predict_hierarchical(on, elements, ranks, shape, o);
}

}  // namespace scaling
