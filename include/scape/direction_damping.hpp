// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Shrinks the few directions in which a matrix's gradients are largest, and in which stale updates
//! do harm. Include the .cuh beside it for streams.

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

//! Keeps a basis U for each matrix that the spans describe: the leading eigenvectors of G^T G,
//! for the gradients G of one rank. With their eigenvalues lambda, a damped matrix is
//!
//!     X - (X U) diag(1 - k) U^T
//!     k = sqrt(mean of the other eigenvalues / lambda), within [1/32, 1]
//!
//! A matrix gets at most min(rows, columns) / 4 directions, counting the rows and columns that
//! have a gradient. It gets none while at most a quarter of its rows have one. All ranks have the
//! same bases, and get the same bits from the same input if all or none are compiled with a fused
//! multiply-add. options.damping does this in step t:
//!
//!     if (d.observes(t)) d.observe(ctx, gradient);
//!     d.damp(ctx, gradient, t);
//!     if (d.refreshes(t - 1)) d.adopt(ctx);
//!     ...                                              // the optimizer's step
//!     d.damp_change(ctx, weights, t, groups, weights_before);
//!     if (d.refreshes(t)) d.refresh(ctx, comm);
//!
//! Vectors are real_ranges of layout.size() elements. Calls block on the host, and on CUDA enqueue
//! on ctx.stream. They take no scratch memory, and throw argument_error before anything is changed.
//! Unlike the optimizer, it cannot save its bases: after a restart, count t from 0 to learn them.
template <communicator C>
class direction_damping {
 public:
  using context_type = typename C::context_type;

  //! Throws argument_error for more than max_damping directions, or a layout without shapes.
  [[nodiscard]] static std::size_t storage_bytes(layout const& layout, int directions) {
    workspace_size size;
    size.add<bool>(1).add<group_arguments>(layout.parameter_groups());
    detail::damper<C>::add_storage(size, matrices_of(layout, directions), layout.shards());
    return size.bytes();
  }

  //! The layout has one shard per rank. `storage` must outlive it and its all-gather. Blocks, and
  //! does not communicate. Nothing is damped until the first adopt().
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

  //! The optimizer's schedule. Both hold in every second step at first; from step 256 on, one in 4
  //! is observed and one in 32 refreshes. The optimizer departs from it with bases of 512 KiB or
  //! more, which it refreshes in turns.
  [[nodiscard]] static bool observes(std::int64_t step) noexcept {
    return detail::observes_at(step);
  }
  [[nodiscard]] static bool refreshes(std::int64_t step) noexcept {
    return detail::refreshes_at(step);
  }

  //! Notes scale * gradient for the next refresh. Each rank reads only its share of the matrices.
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

  //! Collective. Improves the bases by one step of subspace iteration, and starts their all-gather,
  //! of about directions * columns bytes each. A matrix keeps its basis if what was observed since
  //! the last refresh is zero or not finite. The last refresh must have been adopted.
  void refresh(context_type const& ctx, C& comm) {
    detail::expect_equal(who_, "the communicator's size", comm.size(), who_.size,
                         "a layout has one shard per rank");
    detail::expect_equal(who_, "the communicator's rank", comm.rank(), who_.rank);
    detail::expect(!refreshed_, who_, "the last refresh is still in flight; call adopt() first");
    runtime::expect_usable(who_, ctx, comm);
    damper_.refresh(who_, ctx, comm, {broken_});
    refreshed_ = true;
  }
  //! Waits for that all-gather, if there is one, and puts its bases in use. All ranks call it at
  //! the same point, outside a change. After a peer_error (on CUDA, see scape::synchronize) the old
  //! bases stay.
  void adopt(context_type const& ctx) {
    detail::expect(!changing_, who_, "a change has begun; call damp_change() before adopt()");
    if (!std::exchange(refreshed_, false)) return;
    damper_.wait(ctx);
    damper_.adopt(who_, ctx, broken_);
  }

  //! Damps the matrices in place. 16-bit results are rounded stochastically, by a hash of `step`
  //! and the element. A row with an Inf or a NaN stays as it is.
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

  //! Damps whatever is added to the weights between these two calls. It keeps their projections,
  //! and no copy of them.
  template <class Weights>
  void begin_change(context_type const& ctx, Weights const& weights) {
    auto const all = checked(ctx, detail::read_reals<C>(weights));
    change_of(ctx, all.data(), {}).begin();
    changing_ = true;
  }
  //! With `groups`, one per parameter group and on the host, the change is the update of a rule
  //! with rebuild_options::damped. In a matrix of at least 32 x 32 a direction then keeps k^(3/4),
  //! and spans of 4 or more columns are multiplied by 1 - lr * weight_decay.
  //!
  //! A copy of the weights from `before` the change replaces begin_change(). The result then has
  //! the bits of the optimizer's fused pass, but takes longer.
  template <class Weights>
  void damp_change(context_type const& ctx, Weights&& weights, std::int64_t step,
                   std::span<group_arguments const> groups = {},
                   std::span<detail::real_of<Weights> const> before = {}) {
    auto const all = checked(ctx, detail::written_reals<C>(weights));
    bool const has_copy = !before.empty();
    if (has_copy) before = checked(ctx, before);
    detail::expect(!has_copy || before.data() != all.data(), who_,
                   "`before` is the weights themselves; pass a copy from before the change");
    detail::expect(changing_ || has_copy, who_, "no change has begun; call begin_change() first");
    set_decay(ctx, groups);
    detail::row_pass const pass{.step = step, .is_update = !groups.empty(), .has_gains = has_copy};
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
  void set_decay(context_type const& ctx, std::span<group_arguments const> groups) {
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
    damper_.set_decay(who_, ctx, groups_.data());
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
  bool* broken_;                       // in the context's memory: see seal_alarm
  std::span<group_arguments> groups_;  // in the context's memory too
  std::vector<group_arguments> staged_;
  detail::damper<C> damper_;
  bool refreshed_ = false, changing_ = false;
};

}  // namespace scape
