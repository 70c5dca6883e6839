// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What a sparse optimizer is told, and what it tells.

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <span>
#include <string>

#include <scape/detail/arithmetic/masked_shards.hpp>
#include <scape/detail/primitives/damping_plan.hpp>
#include <scape/error.hpp>
#include <scape/layout.hpp>
#include <scape/limits.hpp>
#include <scape/partitioned_topk_mask.hpp>
#include <scape/update_rule.hpp>
#include <scape/wire.hpp>

namespace scape {

struct sparse_optimizer_options {  // NOLINT(*.Padding): initializers depend on the order
  //! Share of the parameters sent per step, of spans that have none of their own.
  double density = 0.1;
  //! Steps of the sparsity warm-up from density 1: see ramp_power. Damping fades in during its
  //! first 64 steps. -1 means not set: a sparse run then gets 64 steps if `damping` is not set
  //! either, and none if `damping` is positive. With damping = 0, a sparse run must set it: to
  //! three quarters of the run, with a ramp_power of 0.5; 0 costs quality.
  std::int64_t ramp_steps = -1;
  float beta1 = 0.9F;
  float beta2 = 0.95F;
  float epsilon = 1e-8F;  //!< added outside the root
  //! Clips the norm of the ranks' mean gradient, as what was sent has it; 0: no. With density below
  //! 1, and with every format but float32, also that of each rank's own gradient, at as many times
  //! as much as there are ranks, so that no spike stays in the residual.
  float max_norm = 0;
  wire format = wire::float4;  //!< of values and of weights
  int lag = 1;                 //!< steps between the making of a mask and its use
  //! All ranks skip a step in which one has an Inf or a NaN in its gradient; costs a read of it and
  //! a small all-gather. That read also keeps huge finite gradients from overflowing the residual.
  //! After 64 skipped steps in a row, and at each doubling, every rank warns on stderr.
  bool skip_nonfinite = true;
  //! A shard's owner keeps what 16-bit weights leave out of float ones, in 4 bytes for each. Only
  //! wire::float32 can do without; with float weights, false then saves that memory.
  bool master_weights = true;
  //! The residual, 4 bytes per parameter, is in memory of its own: for GPUs a pinned_buffer, which
  //! a step reads and writes once over the bus.
  bool offload_residual = false;
  //! Rounds of the all-to-all, at most one per rank; each travels while the next is packed. Results
  //! do not depend on it. 0: on the host two rounds from 2^22 parameters on, else one.
  //! With buckets, the number of all-to-alls that they share. 0: one per bucket, but on CUDA
  //! neighbours share one while a rank sends at most 1 MiB in it.
  int chunks = 0;

  bool bias_correction = true;   //!< of both moments
  bool check_agreement = false;  //!< host only, for debugging: compare the ranks before each step
  nan_policy nan = nan_policy::first;  //!< where the top-k ranks a NaN
  bool statistics = false;  //!< fill mask_overlap and residual_norm of the report (reads 4n bytes)
  //! make_optimizer takes its device memory from ncclMemAlloc and registers it with the
  //! communicator, or in a hierarchy with that between the nodes, so that NCCL can skip its staging
  //! copies. Equal on all ranks. Needs NCCL 2.23; other communicators, and optimizers on the
  //! caller's memory, refuse it. Call abort() of an nccl_communicator_ref before you abort or
  //! destroy its ncclComm_t while the optimizer exists.
  bool register_memory = false;

  //! Above 0, the step runs during the backward pass: see sparse_optimizer::add_gradient(). The
  //! vector is cut into at most so many buckets, each of which is sharded over all ranks and has
  //! its own top-k. The layout's own shards are not used.
  int buckets = 0;
  //! The type of the residual: float32, or with buckets bfloat16, which is rounded stochastically.
  wire residual_format = wire::float32;
  //! With buckets: the weights' update overlaps with the next forward pass, which must call
  //! wait_for_weights() before it reads a tensor.
  bool overlap_forward = false;

  //! Step t of the warm-up sends density^((t / ramp_steps)^ramp_power); 1 is a geometric warm-up.
  //! Below 1 it leaves the high densities sooner, so that the same bytes pay for a longer one.
  double ramp_power = 1;

  //! 1: a step returns without waiting for the network. Its exchange, update and top-k run beside
  //! the next forward and backward pass, and the next step applies its changes, so gradients are
  //! taken at weights that are one step old. Needs a lag of 1. See docs/delay.md.
  int delay = 0;
  //! The first step that is delayed; -1: the first after the sparsity warm-up. Early in a run a
  //! delay without damping costs loss, so within the first 100 steps it warns on stderr.
  std::int64_t delay_start = -1;
  //! The number of sharp directions that are shrunk in each matrix's gradient and change; 8 is
  //! recommended, with AdamW's own rate and betas. A short warm-up then suffices for sparsity and
  //! the delay, but the run no longer follows AdamW's trajectory, and max_norm applies to the
  //! damped mean. Needs parameter_span::columns. Steps cannot be captured. See direction_damping
  //! and docs/recipe.md. -1 means not set: 8 in a sparse run without ramp_steps, and otherwise 0.
  int damping = -1;
  //! In a hierarchy with buckets: a rank adds up its gradients in bfloat16 and sends them to its
  //! node in 2 bytes each, as it always does with a bfloat16 residual. One bfloat16 gradient per
  //! step is exact; other sums are rounded stochastically. The node's mean is summed in float32.
  bool bfloat16_node_sums = false;
  //! In a hierarchy with buckets and a delay: a node reduce-scatters each bucket as soon as it is
  //! complete, and not in finish_step(). It takes 4 / ranks_per_node bytes per parameter, and keeps
  //! the results. A node's ranks must then have completed the same buckets before they wait for
  //! each other in a collective of yours, so pass an empty gradient for an unused tensor.
  bool overlap_node_sums = false;
  //! Lets a load go on, with a warning, if a damped matrix was saved with its rows and columns
  //! swapped. The elements keep their order in memory.
  bool allow_reshape = false;

  //! Above 0, the density follows the link: each step sends as much as the compute can hide, at
  //! least this and at most `density`, which must be below 1. Spans with a density of their own
  //! keep it. Memory is sized for `density`, which no step exceeds: the warm-up only fades damping
  //! in and postpones the delay. Results then depend on timing. Needs damping and a lag of 1.
  double least_density = 0;
  //! With least_density: step t takes entry t in place of a measured density. The entries that
  //! step_report::next_density has given repeat a run bitwise. They must outlive the optimizer.
  std::span<double const> densities = {};

  //! The exponent of layout::plan at `step`.
  [[nodiscard]] double ramp(std::int64_t step) const noexcept {
    if (step >= ramp_steps || least_density > 0) return 1;
    auto const done = static_cast<double>(step) / static_cast<double>(ramp_steps);
    return ramp_power == 1 ? done : std::pow(done, ramp_power);
  }
};

struct step_arguments {
  float lr = 1e-3F;
  float weight_decay = 0;  //!< decoupled
  //! For each parameter group of the layout, in place of the two above.
  std::span<group_arguments const> groups = {};
  //! The gradient handed in is divided by this: micro-batches summed, times the loss scale.
  float gradient_divisor = 1;
  //! For the last step of a run: the next step, and no later one, sends every coordinate, and so
  //! delivers what error feedback holds, but for its own quantization error. Equal on all ranks.
  //! Give it a quarter of the learning rate, since all stale coordinates move at once. That step
  //! synchronizes, and cannot be captured or replayed.
  bool flush = false;
  //! For unequal batches: each rank's share of the step's batch, in any unit, and the same list on
  //! all ranks. In a hierarchy it has one entry per node. Empty means equal shares.
  //!
  //! Shares do not scale the gradient: set gradient_divisor to the mean number of micro-batches.
  //! They raise the bound at which a large share is clipped before it is sent; a captured graph
  //! keeps its bound. Other ranks estimate the damping bases of a rank with less than half of the
  //! mean share, in memory that they allocate on first use.
  std::span<double const> shares = {};
};

//! One micro-batch that this rank computes: see sparse_optimizer::next_micro_batch().
struct micro_batch {
  std::int64_t index = 0;  //!< Its number in the step's global batch.
  bool last = false;       //!< Whether it is this rank's last one, as add_gradient() asks.
};

//! Payload bytes this rank received.
struct step_bytes {
  std::int64_t values = 0;   //!< of gradients
  std::int64_t weights = 0;  //!< of changed weights
  std::int64_t mask = 0;     //!< of the mask that was sent in this step, and of damping's bases
  std::int64_t control = 0;  //!< of the norm and of the check for Inf and NaN
  [[nodiscard]] std::int64_t total() const noexcept { return values + weights + mask + control; }
};

//! What a step's communication cost, by the clock of the CPU or GPU that ran it.
struct step_milliseconds {
  //! How long training stood still for it. With the delay, that is the part that outlasted the next
  //! forward and backward pass. Without, it lasts from the call until the weight update is there.
  double wait = 0;
  //! How long it took once the last rank had its gradient: round trips, bytes, and the passes that
  //! pack the gradient and update the shard.
  double transfer = 0;
  double late = 0;  //!< How long after the first rank step_report::late_rank had its gradient.
  double total_wait = 0;  //!< The sum of `wait` since the start, the last load or regroup.
};

struct step_report {
  std::int64_t step = 0;  //!< calls before the one that this describes: see options.delay
  double density = 0;     //!< values sent / n
  bool skipped = false;   //!< some rank's gradient had an Inf or a NaN; nothing was changed
  std::int64_t skipped_steps = 0;  //!< so far
  double gradient_norm = 0;        //!< of the mean gradient, as what was sent has it; with max_norm
  double clip_factor = 1;          //!< this and the three above: on a stream only from report(ctx)
  //! With options.least_density: the density of the step that the trainer takes next, whichever
  //! step the rest describes. Unlike `density`, it leaves out the spans that are always sent.
  double next_density = 0;
  step_bytes bytes;
  step_milliseconds milliseconds;  //!< This and the next two: on a stream only from report(ctx).
  //! The rank, or in a hierarchy the node, that had its gradient last; -1 if none was later.
  //! It is always -1 if the options have none of skip_nonfinite, max_norm, buckets and delay.
  int late_rank = -1;
  //! What this rank received during milliseconds.transfer, over that time. The link is no slower.
  double link_mbit_per_s = 0;
  //! With options.statistics; on a stream only from report(ctx).
  double mask_overlap = 0;   //!< fraction of this step's mask that was in the previous one
  double residual_norm = 0;  //!< of this rank, after the step
};

namespace detail {

//! The damping and the sparsity warm-up of the recommended recipe, and of a sparse run that sets
//! neither.
inline constexpr int default_damping = 8;
inline constexpr std::int64_t default_ramp_steps = fade_steps;

//! Whether steps of this density leave out any trained coordinate.
[[nodiscard]] SCAPE_NOINLINE inline bool is_sparse(layout const& l, double density) {
  return l.plan(density).total() < l.plan(1, 0).total();
}
inline void expect_density(caller op, sparse_optimizer_options const& o) {
  expect(o.density >= 0 && o.density <= 1, op,
         [&] { return "density is " + std::to_string(o.density) + ", expected 0 to 1"; });
}

//! Returns the options with a value for `damping` if that is not set, and with the warm-up that
//! goes with it. Throws argument_error if this damps a model that has no shapes.
[[nodiscard]] SCAPE_NOINLINE inline sparse_optimizer_options with_default_damping(
    caller op, layout const& model, sparse_optimizer_options o) {
  if (o.damping != -1) return o;
  o.damping = 0;
  if (o.ramp_steps >= 0) return o;
  expect_density(op, o);
  if (!is_sparse(model, o.density)) return o;
  expect_shapes(op, model,
                ". A sparse run is damped by default; for one without damping, set ramp_steps to "
                "3/4 of the run's steps, with ramp_power 0.5");
  o.damping = default_damping;
  o.ramp_steps = default_ramp_steps;
  return o;
}

inline void expect_valid_least_density(caller op, sparse_optimizer_options const& o) {
  expect(is_finite(o.least_density) && o.least_density >= 0 && o.least_density <= o.density, op,
         [&] {
           return concat({"least_density is ", std::to_string(o.least_density),
                          ", expected 0 to density, which is ", std::to_string(o.density)});
         });
  expect(o.least_density > 0 || o.densities.empty(), op, "densities needs least_density");
  if (o.least_density == 0) return;
  expect(o.density < 1, op, "least_density needs a density below 1");
  expect(o.damping > 0 && o.lag == 1, op, "least_density needs damping and a lag of 1");
  auto const fits = [&](double d) {
    return is_finite(d) && d >= o.least_density && d <= o.density;
  };
  expect(std::ranges::all_of(o.densities, fits), op,
         "an entry of densities is not between least_density and density");
}

//! Checks the options that memory sizes depend on.
inline void expect_valid_sizes(caller op, sparse_optimizer_options const& o) {
  expect_at_most(op, "the lag", o.lag, max_lag);
  expect_wire(op, o.format);
  expect_directions(op, o.damping);
  expect(o.buckets >= 0, op, "buckets is negative");
  expect_at_most(op, "the number of buckets", o.buckets, max_buckets);
  expect(o.residual_format == wire::float32 || o.residual_format == wire::bfloat16, op,
         "residual_format is neither float32 nor bfloat16");
  expect(o.buckets > 0 || o.residual_format == wire::float32, op,
         "a bfloat16 residual needs buckets; set them to 1 or more");
  expect(o.buckets > 0 || !o.overlap_forward, op, "overlap_forward needs buckets");
  expect(o.buckets > 0 || !o.bfloat16_node_sums, op,
         "bfloat16_node_sums needs buckets; without them, a gradient travels in its own type");
  expect((o.buckets > 0 && o.delay > 0) || !o.overlap_node_sums, op,
         "overlap_node_sums needs buckets and a delay; without a delay, buckets always overlap");
  expect(o.delay == 0 || o.delay == 1, op, "delay is neither 0 nor 1");
  expect(o.delay_start >= -1, op, "delay_start is negative; -1 means the end of the warm-up");
  expect(o.delay == 1 || o.delay_start == -1, op, "delay_start needs delay = 1");
  if (o.buckets + o.delay > 0) expect_density(op, o);
}

inline void expect_valid(caller op, layout const& layout, sparse_optimizer_options const& o) {
  expect(o.beta1 >= 0 && o.beta1 < 1, op, "beta1 is outside [0, 1)");
  expect(o.beta2 >= 0 && o.beta2 < 1, op, "beta2 is outside [0, 1)");
  expect(o.epsilon > 0 && is_finite(o.epsilon), op, "epsilon is not a positive number");
  expect(o.max_norm >= 0, op, [&] {
    return concat(
        {"max_norm is ", std::to_string(o.max_norm), ", expected 0, for no clipping, or more"});
  });
  expect_density(op, o);
  expect(o.ramp_power > 0 && is_finite(o.ramp_power), op, "ramp_power is not a positive number");
  expect(o.lag >= 0, op, "the lag is negative");
  expect(o.chunks >= 0, op, "chunks is negative");
  expect(o.nan <= nan_policy::last, op, "nan is not a nan_policy");
  expect_valid_sizes(op, o);
  expect_valid_least_density(op, o);
  expect(o.ramp_steps >= 0 || o.damping > 0 || !is_sparse(layout, o.density), op,
         "ramp_steps is not set, which a sparse run without damping needs; take 3/4 of the run's "
         "steps with ramp_power 0.5, or 0 for no ramp, or use damping");
  expect(o.density > 0 || o.ramp_steps <= 0, op, "a geometric ramp cannot end at density 0");
}

inline void expect_valid(caller op, layout const& layout, step_arguments const& a) {
  auto const expect_group = [&](float lr, float weight_decay) {
    expect(is_finite(lr), op, "the learning rate is not finite");
    expect(is_finite(weight_decay), op, "the weight decay is not finite");
  };
  expect_group(a.lr, a.weight_decay);
  if (!a.groups.empty() || (a.weight_decay != 0 && layout.parameter_groups() > 1)) {
    expect_equal(op, "the number of group arguments", std::ssize(a.groups),
                 layout.parameter_groups(), "give `groups`, one per parameter group of the layout");
  }
  for (auto const& group : a.groups) expect_group(group.lr, group.weight_decay);
  expect(
      a.gradient_divisor > 0 && is_finite(a.gradient_divisor) && is_finite(1 / a.gradient_divisor),
      op, "gradient_divisor is not a positive number with a finite inverse");
  if (a.shares.empty()) return;
  expect_equal(op, "the number of shares", std::ssize(a.shares), layout.shards(),
               "give one per rank, or per node in a hierarchy");
  double total = 0;
  for (auto const share : a.shares) {
    expect(is_finite(share) && share >= 0, op, "a share is negative or not finite");
    total += share;
  }
  expect(is_finite(total) && total > 0, op, "the sum of the shares is 0 or not finite");
}

}  // namespace detail
}  // namespace scape
