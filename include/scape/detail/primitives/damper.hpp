// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The bases of a vector's matrices, and their all-gather: what direction_damping and the
//! optimizer's step share. It checks nothing.

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include <scape/detail/base/tensor_view.hpp>
#include <scape/detail/comm/sealed.hpp>
#include <scape/detail/host/damping.hpp>
#include <scape/detail/host/runtime.hpp>
#include <scape/detail/primitives/damping_plan.hpp>
#include <scape/span.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

//! As many jobs as one pass takes.
template <class Context, class T>
class row_jobs {
 public:
  [[nodiscard]] bool empty() const noexcept { return count_ == 0; }
  [[nodiscard]] bool full() const noexcept { return count_ == jobs_.size(); }
  void add(row_job<T> const& job) noexcept { jobs_[count_++] = job; }
  //! Each of these leaves it empty.
  void damp(caller op, Context const& ctx, row_pass const& pass) {
    if (!empty()) damp_rows(op, ctx, take(), pass);
  }
  //! An earlier pass must have written the jobs' projections.
  void sketch(caller op, Context const& ctx, row_pass const& pass) {
    if (!empty()) add_to_sketches(op, ctx, take(), pass);
  }
  //! Projects the rows, and sketches them.
  void observe(caller op, Context const& ctx, row_pass const& pass) {
    row_jobs(*this).damp(op, ctx, pass);
    sketch(op, ctx, pass);
  }

 private:
  std::span<row_job<T> const> take() noexcept { return {jobs_.data(), std::exchange(count_, 0)}; }

  std::array<row_job<T>, uses_device_memory<Context> ? batch_tensors : 1> jobs_ = {};
  std::size_t count_ = 0;
};

//! What an owner's weights have beyond the model's, for these `elements` of the vector.
struct weight_rest {
  float* values = nullptr;
  index_range elements = {};
};

template <communicator C>
class damper {
 public:
  using context_type = typename C::context_type;

  SCAPE_COLD static void add_storage(workspace_size& size, std::vector<damped_matrix> matrices,
                                     int ranks) {
    damping_plan const plan(std::move(matrices), ranks, seal_bytes<C>);
    size.add_bytes(plan.header.end()).add<float>(plan.basis_floats);
    size.add<float>(plan.projection_floats).add<float>(plan.observed_floats);
  }

  //! `who` has this rank and their number.
  SCAPE_COLD damper(caller who, std::vector<damped_matrix> matrices, arena& storage)
      : plan_(std::move(matrices), who.size, seal_bytes<C>),
        rank_(who.rank),
        state_(take_bytes(storage, plan_.header.end())),
        bases_(storage.take<float>(plan_.basis_floats)),
        projections_(storage.take<float>(plan_.projection_floats)),
        observed_(storage.take<float>(plan_.observed_floats)) {
    restore(who, plan_.first_state());
  }

  [[nodiscard]] damping_plan const& plan() const noexcept { return plan_; }
  //! In the context's memory: see damping_header.
  [[nodiscard]] std::span<std::byte> state() const noexcept { return state_; }
  //! Takes a state of the same plan from the host, while nothing is in flight.
  SCAPE_COLD void restore(caller op, std::vector<std::byte> state) {
    std::memcpy(&plan_.header.start, state.data(), sizeof(plan_.header.start));
    std::vector<float> bases(bases_.size());
    auto job = job_on(state.data(), basis_task::decode);
    job.bases = bases.data();
    for_each_basis(op, host_context{}, plan_.header.matrices, job);
    runtime::copy(op, bases_.data(), bases.data(), bases_.size_bytes());
    runtime::copy(op, state_.data(), state.data(), state_.size());
  }
  [[nodiscard]] bool observes(std::int64_t step) const noexcept {
    return observes_at(step - plan_.header.start);
  }
  [[nodiscard]] bool refreshes(std::int64_t step) const noexcept {
    return refreshes_at(step - plan_.header.start);
  }

  // Jobs. `matrix` is at the matrix's first element.

  template <class T>
  [[nodiscard]] row_job<T> rows_of(damped_matrix const& m, T const* matrix,
                                   index_range rows) const noexcept {
    row_job<T> job{matrix + rows.begin * m.columns, rows.size(), m.shape(), bases_.data() + m.basis,
                   projections_.data() + m.projections + rows.begin * m.directions};
    job.transposed = m.transposed != 0;
    return job;
  }
  //! Where the matrix's observer keeps a gradient's projections, from `row` on.
  [[nodiscard]] float* observed_from(damped_matrix const& m, std::int64_t row) const noexcept {
    return observed_.data() + m.observed + row * m.directions;
  }
  //! For the matrix's observer.
  template <class T>
  [[nodiscard]] row_job<T> observation_of(damped_matrix const& m, T const* matrix) const noexcept {
    auto job = rows_of(m, matrix, {0, m.rows});
    job.projections = observed_from(m, 0);
    job.out = sketch_of(m).data();
    return job;
  }

  //! Sets the weight decay that comes with the next change: see set_decay_factor.
  void set_decay(caller op, context_type const& ctx, group_arguments const* groups,
                 bool const* paused = nullptr, bool const* skip = nullptr) const {
    runtime::for_each_index(op, ctx, plan_.header.matrices,
                            set_decay_factor{table(), groups, paused}, skip);
  }
  //! Goes before and after a change of the weights in `range`: row_mode::project takes the rows
  //! that begin in it, and row_mode::in_place those that end in it. `weights` is an argument of
  //! for_each_run(), whose element `shift` is the vector's first.
  template <class Weights>
  SCAPE_NOINLINE void around_change(caller op, context_type const& ctx, row_pass const& pass,
                                    Weights const& weights, index_range range,
                                    std::int64_t shift = 0, weight_rest rest = {}) const {
    using T = pointee<Weights>;
    row_jobs<context_type, T> jobs;
    for (auto const& m : plan_.touching(range)) {
      auto const row_at = [&](std::int64_t element) {
        return pass.mode == row_mode::project ? m.rows_begun(element) : m.rows_ended(element);
      };
      index_range const rows{row_at(range.begin), row_at(range.end)};
      auto const first = m.begin + rows.begin * m.columns;
      auto job = rows_of<T>(m, address_of(window_at(weights, m.begin + shift, 1)), rows);
      job.first = static_cast<std::uint32_t>(first + shift);
      job.out = reinterpret_cast<std::byte*>(rest.values);
      job.window = {rest.elements.begin - first, rest.elements.end - first};
      job.decay_factor = &table()[&m - plan_.matrices.data()].decay_factor;
      jobs.add(job);
      if (jobs.full()) jobs.damp(op, ctx, pass);
    }
    jobs.damp(op, ctx, pass);
  }

  // The next bases.

  //! Discards what this rank has observed of the matrices in `range` since the last refresh.
  SCAPE_COLD void forget(caller op, context_type const& ctx, index_range range) const {
    for (auto const& m : plan_.touching(range)) {
      if (m.observer == rank_) runtime::enqueue_clear(op, ctx, sketch_of(m));
    }
  }
  //! The same for all matrices, if `flag` in the context's memory points to true.
  void forget_if(caller op, context_type const& ctx, bool const* flag) const {
    auto job = job_on(state_.data(), basis_task::forget);
    job.skip = flag;
    for_each_basis(op, ctx, plan_.header.matrices, job);
  }
  //! Estimates this rank's, and starts their all-gather beside the context's work.
  SCAPE_NOINLINE void refresh(caller op, context_type const& ctx, C& comm, seal_alarm alarm = {}) {
    for_each_basis(op, ctx, plan_.header.matrices, job_on(state_.data(), basis_task::refresh));
    if (comm.size() == 1 || !plan_.has_bases()) return;
    auto const all = state_.subspan(plan_.header.next(), at(plan_.header.message_bytes));
    gather_ =
        std::move(sealed_collective(op, ctx, comm, alarm).all_gather(all, plan_.blocks, &beside_));
  }
  //! Of one refresh, without seals.
  [[nodiscard]] std::int64_t received_bytes() const noexcept {
    std::int64_t bytes = 0;
    for (auto const& m : plan_.matrices) bytes += m.observer == rank_ ? 0 : m.message_bytes();
    return bytes;
  }
  [[nodiscard]] bool in_flight() const noexcept { return gather_.has_value(); }
  SCAPE_NOINLINE void wait(context_type const& ctx) {
    if (auto started = std::exchange(gather_, std::nullopt)) started->wait(ctx, plan_.blocks);
  }
  //! As lagged_mask_allgather::drain().
  SCAPE_COLD bool drain(caller op, context_type const& ctx, C& comm) {
    runtime::drain(op, beside_.after(op, ctx), comm);
    try {
      wait(ctx);
      return true;
    } catch (std::exception const&) {
      return false;
    }
  }
  //! After wait(): puts them in use, unless `skip` points to true.
  void adopt(caller op, context_type const& ctx, bool const* skip) const {
    auto job = job_on(state_.data(), basis_task::adopt);
    job.skip = skip;
    for_each_basis(op, ctx, plan_.header.matrices, job);
  }
  //! Before state() is saved, since seals differ between equal runs.
  SCAPE_COLD void clear_seals(caller op) const {
    for (auto end = plan_.header.next(); auto const block : plan_.blocks) {
      if (block > 0) runtime::clear(op, state_.first(end += at(block)).last(at(seal_bytes<C>)));
    }
  }
  //! Replaces what a failed all-gather may have left by the bases in use.
  void discard_next(caller op) const {
    auto const& h = plan_.header;
    runtime::copy(op, state_.data() + h.next(), state_.data() + h.current(), at(h.message_bytes));
  }

 private:
  using runtime = detail::runtime<context_type>;

  //! The plan's matrices, in the context's memory.
  [[nodiscard]] damped_matrix* table() const noexcept {
    return reinterpret_cast<damped_matrix*>(state_.data() + sizeof(damping_header));
  }
  [[nodiscard]] std::span<std::byte> sketch_of(damped_matrix const& m) const noexcept {
    return state_.subspan(plan_.header.sketches() + at(m.sketch) * sizeof(float),
                          at(m.shape().sketch_floats()) * sizeof(float));
  }
  [[nodiscard]] basis_job job_on(std::byte* state, basis_task task) const noexcept {
    auto const& h = plan_.header;
    return {task,
            reinterpret_cast<damped_matrix const*>(state + sizeof(h)),
            state + h.current(),
            state + h.next(),
            bases_.data(),
            reinterpret_cast<float*>(state + h.sketches()),
            rank_,
            nullptr};
  }

  damping_plan plan_;
  int rank_;
  std::span<std::byte> state_;
  std::span<float> bases_, projections_, observed_;
  typename runtime::beside beside_;
  std::optional<sealed_collective<C>> gather_;
};

}  // namespace scape::detail
