// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Predicts the bytes and the time of a step of sparse_optimizer.

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <limits>

#include <scape/config.hpp>
#include <scape/detail/arithmetic/block_mask.hpp>
#include <scape/detail/arithmetic/mask_code.hpp>
#include <scape/detail/primitives/chunked_exchange.hpp>
#include <scape/detail/primitives/transfer_buffers.hpp>
#include <scape/layout.hpp>
#include <scape/optim/options.hpp>

#include "network_cost.hpp"

namespace scaling {

//! Thread instructions per weight of damping's two kernels, for each `counted_directions`.
inline constexpr double intake_instructions = 33, apply_instructions = 44;
inline constexpr double counted_directions = 8;
//! Every basis travels once in `basis_period` steps, in one of `basis_gathers` all-gathers.
inline constexpr double basis_period = 32, basis_gathers = 8;

struct machine {
  double compute = 0;  //!< seconds of forward and backward of a step on one rank
  //! Bytes per second of the passes over gradient, residual and state.
  double memory_bandwidth = std::numeric_limits<double>::infinity();
  //! How many times longer than its bytes the work on the own shard takes: the rule and the choice
  //! of elements are bound by arithmetic on a CPU.
  double shard_slowdown = 1;
  network_cost network = {};
  int gradient_bytes = 4;        //!< of an element: 2 or 4
  bool second_moment = false;    //!< AdamW in place of AdamS
  double kernel_efficiency = 1;  //!< the fraction of memory_bandwidth that scape's passes reach
  //! The share of its time by which a kernel on a side stream delays the compute beside it.
  double contention = 1;
  //! Likewise for an NCCL kernel, which holds multiprocessors until its transfer ends.
  double nccl_contention = 0;
  //! With buckets in a hierarchy: gradients are tensors of their own, so they are copied. Otherwise
  //! they are written into gradient_buffer().
  bool separate_tensors = false;
  //! A hierarchy all-gathers its weights through a staging buffer, so that an abort cannot corrupt
  //! them. Otherwise it gathers them in place.
  bool staged_weights = false;
  //! With buckets, a node reduce-scatters its gradients as floats, whatever their type.
  bool float_sums = false;
  //! The host's backend, whose collectives are in flight together. NCCL runs them in turn.
  bool host = false;
  //! Thread instructions per second, of which kernels reach kernel_efficiency.
  double instruction_rate = std::numeric_limits<double>::infinity();
  int weight_bytes = 4;    //!< of an element, for damping: 2 or 4
  int matrix_rows = 4096;  //!< that share a basis
  int micro_batches = 1;   //!< with flat buckets, which take in the gradient of each

  //! Milliseconds of one of them.
  [[nodiscard]] double pass(double bytes) const noexcept {
    return 1e3 * bytes / (memory_bandwidth * kernel_efficiency);
  }
  //! Likewise for checking a node's dense messages on CUDA. The sparse ones are too short to count.
  [[nodiscard]] double sealing(double bytes) const noexcept { return host ? 0 : pass(bytes); }
  //! Milliseconds that the compute loses beside sparse transfers of this many milliseconds.
  [[nodiscard]] double held(double transfers) const noexcept {
    return network.through_host ? 0 : nccl_contention * transfers;
  }
  //! Like pass(), for a kernel of damping, which its bytes or its instructions bound.
  [[nodiscard]] double damped_pass(double bytes, double instructions, int directions) const {
    auto const all = instructions * std::ceil(std::max(directions, 0) / counted_directions);
    return std::max(pass(bytes), 1e3 * all / (instruction_rate * kernel_efficiency));
  }
  //! Likewise for adding `n` gradients of `bytes` each to the residual; `directions` may be 0.
  [[nodiscard]] double intake(double n, double bytes, int directions) const {
    return damped_pass((bytes + 8) * n, intake_instructions * n, directions);
  }
  //! The mean latency per step of the bases' all-gathers. Their bytes count among the mask's.
  [[nodiscard]] double basis_trips(network_cost const& over, int ranks, int directions) const {
    return directions <= 0 ? 0 : further_gather(over, ranks) * basis_gathers / basis_period;
  }
  //! Milliseconds that an empty all-gather adds to one before it. Through the host, both are in
  //! flight together.
  [[nodiscard]] double further_gather(network_cost const& over, int ranks) const {
    return over.through_host ? 1e3 * over.start_up(ranks) : gather(over, ranks, 0);
  }
  //! Milliseconds of an all-gather that brings `bytes` to each rank.
  [[nodiscard]] double gather(network_cost const& over, int ranks, std::int64_t bytes) const {
    auto const size = static_cast<double>(bytes);
    return 1e3 * (host ? over.exchange(ranks, size) : over.all_gather(ranks, size));
  }
};

//! Milliseconds of work that runs in order on a side stream.
struct side_work {
  double kernels = 0, transfers = 0;
  double held = 0;  //!< what the compute loses to NCCL's kernels if it runs beside `transfers`

  [[nodiscard]] double total() const noexcept { return kernels + transfers; }
  side_work& operator+=(side_work const& more) noexcept {
    kernels += more.kernels;
    transfers += more.transfers;
    held += more.held;
    return *this;
  }
};

//! The dense reduce-scatter within a node of `local` ranks, each of which gets `part` float sums of
//! elements of `bytes`. NCCL carries it, whatever carries the sparse messages.
[[nodiscard]] inline side_work node_reduce_scatter(machine const& on, int local, double part,
                                                   double bytes) {
  auto const received = (local - 1) * bytes * part;
  auto const transfer = 1e3 * on.network.exchange(local, received);
  return {on.pass((local * bytes + 4) * part) + on.sealing(2 * received), transfer,
          on.nccl_contention * transfer};
}

//! Likewise for the all-gather of the weights, which have the gradients' type.
[[nodiscard]] inline side_work node_all_gather(machine const& on, int local, double part) {
  auto const block = on.gradient_bytes * part, whole = local * block;
  auto const transfer = 1e3 * on.network.exchange(local, whole - block);
  return {on.sealing(whole) + (on.staged_weights ? on.pass(2 * whole) : 0), transfer,
          on.nccl_contention * transfer};
}

struct phase_milliseconds {
  double check = 0;  //!< The gradient's norm, and the check for Inf and NaN.
  double mask = 0;   //!< The wait for this step's mask.
  double reduce_scatter = 0;
  double rebuild = 0;     //!< The mean's norm, clipping and the rule.
  double all_gather = 0;  //!< That of the weight update.
  double select = 0;      //!< The top-k of the next mask.
  [[nodiscard]] double total() const noexcept {
    return check + mask + reduce_scatter + rebuild + all_gather + select;
  }
};

//! A step of rank 0, which has as much to do as any. Phases count the time that nothing hides.
struct step_prediction {
  int ranks = 1;
  double density = 0;            //!< values sent / n
  scape::step_bytes bytes = {};  //!< received
  double compute = 0;            //!< milliseconds
  //! mask: what compute does not hide of its gathering.
  phase_milliseconds milliseconds = {};

  [[nodiscard]] double total() const noexcept { return compute + milliseconds.total(); }
};

//! How many times faster `step` is than `baseline`.
[[nodiscard]] inline double speedup(step_prediction const& baseline,
                                    step_prediction const& step) noexcept {
  return baseline.total() == step.total() ? 1 : baseline.total() / step.total();
}

//! T(P0) P0 / (T(P) P), of the same work on P0 and on P ranks.
[[nodiscard]] inline double scaling_efficiency(step_prediction const& reference,
                                               step_prediction const& step) noexcept {
  return speedup(reference, step) * reference.ranks / step.ranks;
}

//! The share of memory sectors of `elements` each that hold a selected element.
[[nodiscard]] inline double touched_sectors(double density, double elements, int block_length) {
  return 1 - std::pow(1 - density, std::max(1.0, elements / block_length));
}

//! A step after the ramp. The bytes received are exact on the host. Those of the passes over memory
//! are the least there can be, with n elements in shards of n/P, density d, s = 1 - (1 - d)^8 the
//! share of 32-byte sectors of floats that are touched, and messages of w d n bytes for all shards:
//!
//!     check            g n, g bytes for an element of the gradient
//!     reduce-scatter   (g + 8) n + n/8 + w d n
//!     rebuild          n/8P + 4 n/P for the ages + (16 to 32) s n/P + (P + 1) w d n/P
//!     ... with a norm  n/8P + 2 (1 - (1 - d)^16) n/P + w d n
//!     all-gather       n/8 + w d n + 8 s n, without the own shard's part
//!     select           10 n/P + n/8P, unless everything is sent
//!
//! With blocks, s = d. Compute hides the mask, and packing all but one chunk of the all-to-all.
//! README.md has damping's passes; with damping the result is the mean of `basis_period` steps.
[[nodiscard]] inline step_prediction predict(machine const& on, scape::layout const& layout,
                                             scape::sparse_optimizer_options const& o) {
  auto const ranks = layout.shards();
  auto const plan = layout.plan(o.density);
  scape::detail::transfer_sizes const sizes({&layout, 0, plan.counts, nullptr}, o.format, 0, 0,
                                            false);
  auto const own = sizes.own, all = sizes.total;
  auto const bits = [&](std::int64_t elements) {
    return scape::detail::block_count(elements, plan.whole_blocks ? layout.block_length() : 1);
  };
  std::int64_t mask_words = 0;
  for (int p = 0; p < ranks; ++p) {
    scape::detail::mask_code const code(bits(layout.shard_size(p)),
                                        bits(plan.counts[static_cast<std::size_t>(p)]));
    mask_words = std::max(mask_words, code.words());
  }
  mask_words = std::min(mask_words + mask_words % 2, layout.words_per_shard());
  // The ranks' times travel with each flag and norm.
  auto const small = 2 * std::int64_t{sizeof(double)} * (ranks - 1);

  step_prediction p{.ranks = ranks, .compute = 1e3 * on.compute};
  p.bytes = {.values = (ranks - 1) * own,
             .weights = all - own,
             .mask = (ranks - 1) * mask_words * std::int64_t{sizeof(scape::mask_word)},
             .control = ((o.skip_nonfinite ? 1 : 0) + (o.max_norm > 0 ? 1 : 0)) * small};
  auto const n = static_cast<double>(layout.size());
  auto const shard = static_cast<double>(layout.shard_size(0));
  if (n > 0) p.density = static_cast<double>(plan.total()) / n;
  p.bytes.mask +=
      std::llround(std::max(o.damping, 0) * (n - shard) / on.matrix_rows / basis_period);

  auto const touched = [&](double elements) {
    return touched_sectors(p.density, elements, layout.block_length());
  };
  auto const pass = [&](double bytes) { return on.pass(bytes); };
  auto const shard_pass = [&](double bytes) { return on.shard_slowdown * pass(bytes); };
  auto const travel = [&](std::int64_t bytes) {
    return bytes == 0 ? 0 : on.gather(on.network, ranks, bytes);
  };
  auto const message = static_cast<double>(own), values = static_cast<double>(all);
  auto const keeps_weights = o.master_weights || o.format != scape::wire::float32;
  auto& ms = p.milliseconds;
  if (o.skip_nonfinite) ms.check = pass(on.gradient_bytes * n) + travel(small);
  bool const damps = o.damping > 0;
  auto const packing =
      pass((damps ? 0.125 + 8 * touched(8) : on.gradient_bytes + 8.125) * n + values);
  auto const sending = own == 0 ? 0 : 1e3 * on.network.all_to_all(ranks, message);
  auto const rounds = scape::detail::exchange_rounds(layout, o.chunks, on.host);
  ms.reduce_scatter = packing + sending - (1 - 1.0 / rounds) * std::min(packing, sending);
  auto const trip = ranks > on.network.ranks_per_node ? 1e3 * on.network.round_trip / 2 : 0;
  auto const further_trips = on.host ? (rounds - 1) / 2 : rounds - 1;
  ms.reduce_scatter += further_trips * on.network.batches(ranks) * trip;
  if (damps) ms.reduce_scatter += on.intake(n, on.gradient_bytes, o.damping);
  // The host packs twice where that is faster than waiting for the flags.
  if (on.host && o.skip_nonfinite && o.lag > 0 && !damps) ms.check -= std::max(0.0, trip - packing);
  auto const state_bytes = (keeps_weights ? 24 : 16) + (on.second_moment ? 8 : 0);
  ms.rebuild = shard_pass((4.125 + state_bytes * touched(8)) * shard + (ranks + 1) * message);
  if (o.max_norm > 0) {
    ms.rebuild += shard_pass((0.125 + 2 * touched(16)) * shard + ranks * message) + travel(small);
  }
  if (damps) {
    auto const rest = on.weight_bytes == 2 ? 8 * shard : 0;
    auto const moved = (0.125 + 2 * on.weight_bytes) * n + rest + values;
    ms.all_gather =
        on.damped_pass(moved, apply_instructions * n, o.damping) + travel(p.bytes.weights);
  } else if (ranks > 1) {
    ms.all_gather =
        pass((0.125 + 8 * touched(8)) * (n - shard) + values - message) + travel(p.bytes.weights);
  }
  if (plan.total() < layout.plan(1).total()) ms.select = shard_pass(10.125 * shard);
  auto const mask = travel(p.bytes.mask) + on.basis_trips(on.network, ranks, o.damping);
  ms.mask = o.lag == 0 ? mask : std::max(on.held(mask), mask - p.compute);
  return p;
}

}  // namespace scaling
