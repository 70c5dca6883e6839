// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Damping shrinks a matrix's gradients and weight updates along the few directions in which its
//! gradients are largest, because stale updates harm training along those directions. For CUDA,
//! include direction_damping.cuh.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string_view>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/detail/primitives/damped_change.hpp>
#include <scape/error.hpp>
#include <scape/layout.hpp>
#include <scape/span.hpp>
#include <scape/workspace.hpp>

namespace scape {

//! Keeps a basis U for each weight matrix that the layout's spans describe. U holds the leading
//! eigenvectors of G^T G, where G is the matrix's gradient on one rank. With their eigenvalues
//! lambda, damping replaces a gradient or weight update X by
//!
//!     X - (X U) diag(1 - k) U^T
//!     k = sqrt(mean of the other eigenvalues / lambda), within [1/32, 1]
//!
//! A matrix gets at most min(rows, columns) / 4 directions, where only the rows and columns with a
//! nonzero gradient count. It is not damped while at most a quarter of its rows have a nonzero
//! gradient, or while single elements of its gradient stay zero, as masked ones do. All ranks hold
//! the same bases. They compute bitwise identical results from the same input, provided that all or
//! none of them are compiled with fused multiply-add. With options.damping, the optimizer does the
//! equivalent of the following in step t:
//!
//!     if (d.observes(t)) d.observe(ctx, gradient);
//!     d.damp(ctx, gradient, t);
//!     if (d.refreshes(t - 1)) d.adopt(ctx, t, options.ramp_steps);
//!     d.begin_change(ctx, weights, groups);
//!     ...                                              // the optimizer's step
//!     d.damp_change(ctx, weights, t, groups, weights_before);
//!     if (d.refreshes(t)) d.refresh(ctx, comm);
//!
//! Vectors are real_ranges of layout.size() elements. Calls block on the host, and on CUDA enqueue
//! on ctx.stream. They take no scratch memory, and throw argument_error before anything is changed.
//! Unlike the optimizer, this class cannot save its state. After a restart, count t from 0 again,
//! so that the frequent early refreshes relearn them.
template <communicator C>
class direction_damping {
 public:
  using context_type = typename C::context_type;

  //! Returns the size of the `storage` that the constructor needs. Throws argument_error if
  //! `directions` exceeds max_damping, or if the layout's spans have no shapes.
  [[nodiscard]] static std::size_t storage_bytes(layout const& layout, int directions) {
    workspace_size size;
    size.add<bool>(1).add<group_arguments>(layout.parameter_groups());
    detail::damper<C>::add_storage(size, matrices_of(layout, directions), layout.shards());
    return size.bytes();
  }

  //! The layout must have one shard per rank. `storage` must outlive this object and any all-gather
  //! that refresh() has started. The constructor blocks, but does not communicate. Nothing is
  //! damped until the first adopt().
  direction_damping(layout const& layout, int rank, int directions,
                    context_span<C, std::byte> storage)
      : who_(checked(layout, rank)),
        size_(layout.size()),
        memory_(storage, who_),
        broken_(memory_.take<bool>(1).data()),
        groups_(memory_.take<group_arguments>(layout.parameter_groups())),
        staged_(groups_.size()),
        damper_(who_, matrices_of(layout, directions), memory_) {
    bool const is_broken = false;
    runtime::copy(who_, broken_, &is_broken, sizeof(is_broken));
  }

  //! These two functions say whether the optimizer would call observe() or refresh() in `step`. At
  //! first both return true every second step. From step 256 on, observes() is true every 4th step
  //! and refreshes() every 32nd. If the bases take 512 KiB or more, the optimizer instead spreads
  //! each refresh over several steps.
  [[nodiscard]] static bool observes(std::int64_t step) noexcept {
    return detail::observes_at(step);
  }
  [[nodiscard]] static bool refreshes(std::int64_t step) noexcept {
    return detail::refreshes_at(step);
  }

  //! Adds scale * gradient to the statistics from which the next refresh() estimates the bases. The
  //! matrices are divided among the ranks, and each rank reads only those assigned to it.
  template <class Gradient>
  void observe(context_type const& ctx, Gradient const& gradient, float scale = 1) {
    auto const all = checked(ctx, detail::read_reals<C>(gradient));
    detail::row_jobs<context_type, detail::real_of<Gradient const>> jobs;
    for (auto const& m : damper_.plan().matrices) {
      if (m.is_observed_by(who_.rank)) jobs.add(damper_.observation_of(m, all.data() + m.begin));
      if (jobs.full()) jobs.observe(who_, ctx, {.scale = scale});
    }
    jobs.observe(who_, ctx, {.scale = scale});
  }

  //! Collective. Improves the bases by one step of subspace iteration, and starts to all-gather
  //! them, at about directions * columns bytes per matrix. A matrix keeps its basis if the
  //! gradients observed since the last refresh are zero or not finite. You must call adopt()
  //! between two refreshes.
  void refresh(context_type const& ctx, C& comm) {
    detail::expect_equal(who_, "the communicator's size", comm.size(), who_.size,
                         "a layout has one shard per rank");
    detail::expect_equal(who_, "the communicator's rank", comm.rank(), who_.rank);
    detail::expect(!refreshed_, who_, "the last refresh is still in flight; call adopt() first");
    runtime::expect_usable(who_, ctx, comm);
    damper_.refresh(who_, ctx, comm, {broken_});
    refreshed_ = true;
  }
  //! Waits for the all-gather that refresh() started, if any, and switches to the new bases. All
  //! ranks must call this at the same point, and not between begin_change() and damp_change().
  //! After a peer_error (on CUDA, see scape::synchronize), the old bases stay in use.
  //!
  //! In a run that begins with a sparsity warm-up, pass the current `step` and the warm-up's
  //! length. Damping then fades in during it, for at most 64 steps. Its strength never falls.
  void adopt(context_type const& ctx, std::int64_t step = 0, std::int64_t ramp_steps = 0) {
    detail::expect(step >= 0, who_, "the step is negative");
    detail::expect(!changing_, who_,
                   "a weight update has begun; call damp_change() before adopt()");
    if (!std::exchange(refreshed_, false)) return;
    damper_.wait(ctx);
    damper_.adopt(who_, ctx, broken_,
                  detail::damping_fade::at(step, std::max<std::int64_t>(ramp_steps, 0)));
  }

  //! Damps the matrices of `values` in place. 16-bit results are rounded stochastically, with a
  //! hash of `step` and the element's index as the noise. A row with an Inf or a NaN is left
  //! unchanged.
  template <class Values>
  void damp(context_type const& ctx, Values&& values, std::int64_t step) const {
    auto const all = checked(ctx, detail::written_reals<C>(values));
    detail::row_pass const pass{.mode = detail::row_mode::in_place, .step = step};
    detail::row_jobs<context_type, typename decltype(all)::value_type> jobs;
    for (auto const& m : damper_.plan().matrices) {
      auto job = damper_.rows_of(m, all.data() + m.begin, {0, m.rows});
      job.projections = nullptr;
      job.first = static_cast<std::uint32_t>(m.begin);
      jobs.add(job);
      if (jobs.full()) jobs.damp(who_, ctx, pass);
    }
    jobs.damp(who_, ctx, pass);
  }

  //! Call this before updating the weights; damp_change() then damps whatever was added to them in
  //! between. It stores only the weights' projections onto the bases, not a copy of the weights.
  //!
  //! Pass the update's `groups` (in host memory, one per parameter group) in every step to boost
  //! the update as the optimizer does. Each matrix is then damped less while its learning rate is
  //! too low to overshoot; without the boost, training at such a rate lags. All ranks must pass the
  //! same weights and rates. Each such call counts as one update, so do not repeat it on a retry.
  template <class Weights>
  void begin_change(context_type const& ctx, Weights const& weights,
                    std::span<group_arguments const> groups = {}) {
    auto const all = checked(ctx, detail::read_reals<C>(weights));
    if (!groups.empty()) {
      set_arguments(ctx, groups);
      damper_.boost(who_, ctx, all.data(), {0, size_});
    }
    change_of(ctx, all.data(), {}).begin();
    changing_ = true;
    boosted_ = !groups.empty();
  }
  //! Damps, in place, the weight update that was made since begin_change().
  //!
  //! Pass `groups` (in host memory, one per parameter group) if the update came from a rule with
  //! rebuild_options::damped. Spans of 4 or more columns then get their weight decay, a factor of 1
  //! - lr * weight_decay. Matrices of at least 32 x 32 are then also damped less: a direction is
  //! scaled by k^(3/4) instead of the class comment's k. This also holds after a begin_change()
  //! with `groups`.
  //!
  //! You may pass a copy of the old weights as `before`, and then need begin_change() only for the
  //! boost. That is slower, but the result is bitwise identical to that of the optimizer's fused
  //! pass.
  template <class Weights>
  void damp_change(context_type const& ctx, Weights&& weights, std::int64_t step,
                   std::span<group_arguments const> groups = {},
                   std::span<detail::real_of<Weights> const> before = {}) {
    auto const all = checked(ctx, detail::written_reals<C>(weights));
    bool const has_copy = !before.empty();
    if (has_copy) before = checked(ctx, before);
    detail::expect(!has_copy || before.data() != all.data(), who_,
                   "`before` is the weights themselves; pass a copy from before the change");
    detail::expect(changing_ || has_copy, who_,
                   "no weight update has begun; call begin_change() first");
    set_arguments(ctx, groups);
    bool const is_update = std::exchange(boosted_, false) || !groups.empty();
    detail::row_pass const pass{.step = step, .is_update = is_update, .has_gains = has_copy};
    if (has_copy) {
      change_of(ctx, before.data(), pass).begin();
      for (auto const& m : damper_.plan().matrices) {
        detail::project_difference<detail::real_of<Weights>> const project{
            damper_.rows_of(m, all.data() + m.begin, {0, m.rows}), before.data() + m.begin};
        if (m.transposed == 0) runtime::for_each_index(who_, ctx, m.rows, project);
      }
    }
    change_of(ctx, all.data(), pass).end();
    changing_ = false;
  }

 private:
  using runtime = detail::runtime<context_type>;
  static constexpr std::string_view name = "direction_damping";

  static std::vector<detail::damped_matrix> matrices_of(layout const& layout, int directions) {
    detail::expect_directions(name, directions);
    detail::expect_shapes(name, layout);
    std::vector<detail::damped_matrix> matrices;
    for (auto const& span : layout.spans())
      detail::add_matrices(matrices, span, {0, span.length}, span.offset, directions);
    return matrices;
  }
  template <class T>
  [[nodiscard]] detail::damped_change<C, T const*> change_of(context_type const& ctx,
                                                             T const* weights,
                                                             detail::row_pass const& pass) {
    return {who_, ctx, damper_, pass, weights, {0, size_}};
  }
  void set_arguments(context_type const& ctx, std::span<group_arguments const> groups) {
    if (!groups.empty()) {
      detail::expect_equal(who_, "the number of group arguments", std::ssize(groups),
                           std::ssize(groups_), "give one per parameter group of the layout");
    }
    for (auto const& group : groups) {
      detail::expect(detail::is_finite(group.lr) && detail::is_finite(group.weight_decay), who_,
                     "a learning rate or a weight decay is not finite");
    }
    std::fill(std::ranges::copy(groups, staged_.begin()).out, staged_.end(), group_arguments{});
    if constexpr (detail::uses_device_memory<context_type>) {
      runtime::write(who_, ctx, groups_.data(), staged_);
    } else {
      std::ranges::copy(staged_, groups_.begin());
    }
    damper_.set_arguments(who_, ctx, groups_.data());
  }
  static detail::caller checked(layout const& layout, int rank) {
    detail::expect(
        rank >= 0 && rank < layout.shards(), name,
        detail::concat({"rank ", rank, " is not one of the layout's ", layout.shards()}));
    return {name, rank, layout.shards()};
  }
  template <class T>
  [[nodiscard]] std::span<T> checked(context_type const& ctx, std::span<T> vector) const {
    detail::expect_equal(who_, "the length of the vector", std::ssize(vector), size_);
    runtime::expect_usable(who_, ctx);
    runtime::expect_reachable(who_, ctx, {{"the vector", vector}});
    return vector;
  }

  detail::caller who_;
  std::int64_t size_;
  arena memory_;
  // Points to a flag in the context's memory that a failed message checksum sets; see seal_alarm.
  bool* broken_;
  // Each parameter group's learning rate and weight decay, in the context's memory.
  std::span<group_arguments> groups_;
  std::vector<group_arguments> staged_;
  detail::damper<C> damper_;
  bool refreshed_ = false, changing_ = false, boosted_ = false;
};

}  // namespace scape
