// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Stores, refreshes and all-gathers the damping bases of a vector's matrices. Both
//! direction_damping and the optimizer's step use this code, and they validate its arguments.
//!
//! If a matrix's observer has little or none of the batch in the step that refreshes the basis, a
//! substitute estimates it from that step's gradient alone. So it keeps no state between steps.

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include <scape/detail/arithmetic/damping_boost.hpp>
#include <scape/detail/base/hash_word.hpp>
#include <scape/detail/base/shares.hpp>
#include <scape/detail/comm/sealed.hpp>
#include <scape/detail/host/damping.hpp>
#include <scape/detail/host/runtime.hpp>
#include <scape/detail/primitives/damping_plan.hpp>
#include <scape/span.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

//! Collects per-matrix jobs into a batch that one pass (on CUDA, one kernel launch) can process.
template <class Context, class T>
class row_jobs {
 public:
  [[nodiscard]] bool empty() const noexcept { return count_ == 0; }
  [[nodiscard]] bool full() const noexcept { return count_ == jobs_.size(); }
  void add(row_job<T> const& job) noexcept { jobs_[count_++] = job; }
  //! damp(), sketch() and observe() each run the collected jobs and then empty the batch.
  void damp(caller op, Context const& ctx, row_pass const& pass) {
    if (!empty()) damp_rows(op, ctx, take(), pass);
  }
  //! Adds the jobs' gradients to the sketches from which the next bases are estimated. An earlier
  //! pass must have written their projections onto the current bases.
  void sketch(caller op, Context const& ctx, row_pass const& pass) {
    if (!empty()) add_to_sketches(op, ctx, take(), pass);
  }
  //! Projects the gradients' rows onto the current bases, and then calls sketch().
  void observe(caller op, Context const& ctx, row_pass const& pass) {
    row_jobs(*this).damp(op, ctx, pass);
    sketch(op, ctx, pass);
  }

 private:
  std::span<row_job<T> const> take() noexcept { return {jobs_.data(), std::exchange(count_, 0)}; }

  std::array<row_job<T>, uses_device_memory<Context> ? batch_tensors : 1> jobs_ = {};
  std::size_t count_ = 0;
};

template <communicator C>
class damper {
 public:
  using context_type = typename C::context_type;

  SCAPE_COLD static void add_storage(workspace_size& size, std::vector<damped_matrix> matrices,
                                     int ranks) {
    damping_plan const plan(std::move(matrices), ranks);
    size.add_bytes(plan.state_bytes()).add<float>(plan.basis_floats);
    size.add<float>(plan.projection_floats).add<float>(plan.observed_floats);
    size.add<float>(2 * plan.carry_floats).add<std::byte>(gather_bytes(plan, ranks));
  }

  //! `who` supplies this rank and the number of ranks.
  SCAPE_COLD damper(caller who, std::vector<damped_matrix> matrices, arena& storage)
      : plan_(std::move(matrices), who.size),
        who_(who),
        state_(take_bytes(storage, plan_.state_bytes())),
        bases_(storage.take<float>(plan_.basis_floats)),
        projections_(storage.take<float>(plan_.projection_floats)),
        observed_(storage.take<float>(plan_.observed_floats)),
        carries_(storage.take<float>(2 * plan_.carry_floats)),
        gathered_(storage.take<std::byte>(gather_bytes(plan_, who.size))),
        blocks_(at(who.size)),
        block_begins_(blocks_),
        offsets_(blocks_),
        substitutes_(at(who.size)) {
    choose_substitutes({}, substitutes_);
    senders_ = substitutes_;
    restore(who, plan_.first_state());
  }

  [[nodiscard]] damping_plan const& plan() const noexcept { return plan_; }
  //! The persistent damping state, in the context's memory. damping_header describes its format.
  [[nodiscard]] std::span<std::byte> state() const noexcept { return state_; }
  //! Replaces the state with a host copy that was made for the same damping_plan. No all-gather may
  //! be in flight.
  SCAPE_COLD void restore(caller op, std::vector<std::byte> state) {
    std::memcpy(&plan_.header.start, state.data(), sizeof(plan_.header.start));
    std::vector<float> bases(bases_.size());
    auto job = job_on(state.data(), basis_task::decode);
    job.bases = bases.data();
    for_each_basis(op, host_context{}, plan_.header.matrices, job);
    runtime::copy(op, bases_.data(), bases.data(), bases_.size_bytes());
    runtime::copy(op, state_.data(), state.data(), state_.size());
    if (!spare_.empty()) runtime::clear(op, spare_);
  }

  //! Returns the size of the memory in which a substitute observes other ranks' matrices.
  [[nodiscard]] std::size_t spare_bytes() const noexcept {
    return at(plan_.sketch_begins.back() + plan_.projection_floats) * sizeof(float);
  }
  //! Supplies that memory, zeroed. Otherwise set_shares() allocates it when it is first needed.
  void use_spare(std::byte* memory) noexcept { spare_ = {memory, spare_bytes()}; }
  //! Chooses substitutes for the ranks with small shares, from the next step's gradient on.
  void set_shares(caller op, context_type const& ctx, std::span<double const> shares) {
    if (!plan_.has_bases()) return;
    if (spare_.empty() && needs_substitutes(shares)) {
      spare_ = own_spare_.emplace(spare_bytes()).bytes();
      runtime::enqueue_clear(op, ctx, spare_);
    }
    choose_substitutes(shares, substitutes_);
  }
  //! Returns a hash of what set_shares() has chosen, on which all ranks must agree in a refresh.
  [[nodiscard]] SCAPE_NOINLINE std::uint64_t substitutes_hash() const noexcept {
    std::uint64_t hash = 0;
    for (int rank = 0; rank < who_.size; ++rank)
      hash += hash_word(at(substitutes_[at(rank)]), rank);
    return hash;
  }
  //! Fixes the substitutes of the coming refresh(), which may run concurrently with set_shares().
  //! Call it in a step that refreshes, after its last gradient.
  void fix_substitutes() noexcept { std::ranges::copy(substitutes_, senders_.begin()); }

  //! Whether this rank adds the gradient of `m` to a sketch in `step`.
  [[nodiscard]] bool observes(damped_matrix const& m, std::int64_t step) const noexcept {
    if (m.directions == 0 || !observes(step)) return false;
    if (substitutes_[at(m.observer)] != who_.rank) return false;
    if (m.observer == who_.rank) return true;
    auto const turn = plan_.turn_at(step);
    if (!turn) return false;
    auto const due = plan_.messages_of(static_cast<int>(m.observer), *turn);
    return m.message >= due.begin && m.message < due.end;
  }
  [[nodiscard]] bool observes(std::int64_t step) const noexcept {
    return observes_at(step - plan_.header.start);
  }
  [[nodiscard]] bool refreshes(std::int64_t step) const noexcept {
    return plan_.turn_at(step).has_value();
  }

  // Returns a job for some rows of matrix `m`. `matrix` points to the matrix's first element.

  template <class T>
  [[nodiscard]] row_job<T> rows_of(damped_matrix const& m, T const* matrix,
                                   index_range rows) const noexcept {
    row_job<T> job{matrix + rows.begin * m.columns, rows.size(), m.shape(), bases_.data() + m.basis,
                   projections_of(m) + rows.begin * m.directions};
    job.transposed = m.transposed != 0;
    return job;
  }
  [[nodiscard]] std::span<float const> bases() const noexcept { return bases_; }
  [[nodiscard]] float* projections_of(damped_matrix const& m) const noexcept {
    return projections_.data() + m.projections;
  }
  //! Returns where the projections of the gradient of `m` are stored, starting at `row`. Only the
  //! rank that estimates this matrix's basis (its observer or a substitute) stores them.
  [[nodiscard]] float* observed_from(damped_matrix const& m, std::int64_t row) const noexcept {
    auto* const first = m.observer == who_.rank
                            ? observed_.data() + m.observed
                            : spare_floats() + plan_.sketch_begins.back() + m.projections;
    return first + row * m.directions;
  }
  //! Returns the job that adds a gradient of `m` to its sketch. Only the rank that estimates this
  //! matrix's basis may run the job.
  template <class T>
  [[nodiscard]] row_job<T> observation_of(damped_matrix const& m, T const* matrix) const noexcept {
    auto job = rows_of(m, matrix, {0, m.rows});
    job.projections = observed_from(m, 0);
    job.out = sketch_of(m).data();
    return job;
  }

  //! Sets the learning rate and weight decay of the next weight update; see set_matrix_arguments.
  void set_arguments(caller op, context_type const& ctx, group_arguments const* groups,
                     bool const* paused = nullptr, bool const* skip = nullptr) const {
    runtime::for_each_index(op, ctx, plan_.header.matrices,
                            set_matrix_arguments{table(), groups, paused}, skip);
  }
  [[nodiscard]] float const* decay_factor(damped_matrix const& m) const noexcept {
    return &table()[&m - plan_.matrices.data()].decay_factor;
  }
  //! Adapts the boosts of the matrices that begin in `range`. Call it once per weight update, after
  //! set_arguments() and before the update changes those matrices. `weights` is the context's view
  //! of the weights, in which the optimizer's vector starts at index `shift`.
  template <class Weights>
  void boost(caller op, context_type const& ctx, Weights const& weights, index_range range,
             std::int64_t shift = 0, bool const* skip = nullptr) const {
    auto matrices = plan_.touching(range);
    if (!matrices.empty() && matrices.front().begin < range.begin) matrices = matrices.subspan(1);
    if (matrices.empty()) return;
    boost_job<Weights> const job{table() + (matrices.data() - plan_.matrices.data()),
                                 state_.data() + plan_.header.current(),
                                 bases_.data(),
                                 drift(),
                                 drift() + plan_.projection_floats,
                                 weights,
                                 shift,
                                 skip};
    for_each_basis(op, ctx, std::ssize(matrices), job);
  }
  //! Restarts the boosts and drift sums of the matrices in `range`.
  SCAPE_COLD void restart_boosts(caller op, context_type const& ctx, index_range range) const {
    for (auto const& m : plan_.touching(range)) {
      runtime::run(op, ctx, restart_boost{&table()[&m - plan_.matrices.data()]});
      for (auto* const sums : {drift(), drift() + plan_.projection_floats}) {
        std::span const own(sums + m.projections, at(m.rows * m.directions));
        runtime::enqueue_clear(op, ctx, std::as_writable_bytes(own));
      }
    }
  }
  //! Returns the parts of state() that depend on this rank's weights: the boosts, and the drift
  //! sums. After changing them, pass a copy of the state to restore().
  [[nodiscard]] std::array<std::span<std::byte>, 2> boost_memory() const noexcept {
    return {state_.first(plan_.header.current()), state_.subspan(plan_.header.drift())};
  }
  //! Returns the current window's drift sums of `m`, starting at `row`.
  [[nodiscard]] float* drift_from(damped_matrix const& m, std::int64_t row) const noexcept {
    return drift() + m.projections + row * m.directions;
  }
  struct carry {
    float *in, *out;
  };
  //! Swaps and returns the two buffers that carry the partial sums of a split row from one batch of
  //! messages to the next. The returned `in` is the previous call's `out`.
  [[nodiscard]] carry next_carry() noexcept {
    std::swap(carry_.in, carry_.out);
    return carry_;
  }

  // The functions below estimate, all-gather and adopt the next bases.

  //! Discards this rank's observations of all matrices if `*flag`, in the context's memory, is
  //! true.
  void forget_if(caller op, context_type const& ctx, bool const* flag) const {
    auto job = job_on(state_.data(), basis_task::forget);
    job.skip = flag;
    for (job.rank = 0; job.rank < who_.size; ++job.rank) {
      if (job.rank != who_.rank && senders_[at(job.rank)] != who_.rank) continue;
      job.sketches = sketches_of(job.rank);
      for_each_basis(op, ctx, plan_.header.matrices, job);
    }
  }
  //! Re-estimates those of this rank's bases that are due in `turn`, and starts their all-gather,
  //! which runs concurrently with the context's work.
  SCAPE_NOINLINE void refresh(caller op, context_type const& ctx, C& comm, seal_alarm alarm,
                              refresh_turn turn = {}) {
    auto const total = lay_out_blocks(turn);
    auto job = job_on(state_.data(), basis_task::refresh);
    for (int rank = 0; rank < who_.size; ++rank) {
      job.due = plan_.messages_of(rank, turn);
      if (senders_[at(rank)] != who_.rank || job.due.size() == 0) continue;
      job.sketches = sketches_of(rank);
      for_each_basis(op, ctx, plan_.header.matrices, job);
      if (who_.size == 1) continue;
      runtime::enqueue_copy(op, ctx, gathered_of(rank), job.next + job.due.begin,
                            at(job.due.size()));
    }
    if (who_.size == 1 || total == 0) return;
    gather_ = std::move(sealed_collective(op, ctx, comm, alarm)
                            .all_gather(gathered_.first(total), blocks_, &beside_));
  }
  //! Returns the bytes that this rank receives in the latest refresh, excluding checksums.
  [[nodiscard]] std::int64_t received_bytes() const noexcept {
    std::int64_t bytes = 0;
    for (int rank = 0; rank < who_.size; ++rank)
      bytes += senders_[at(rank)] == who_.rank ? 0 : plan_.messages_of(rank, turn_).size();
    return bytes;
  }
  [[nodiscard]] bool in_flight() const noexcept { return gather_.has_value(); }
  SCAPE_NOINLINE void wait(context_type const& ctx) {
    auto started = std::exchange(gather_, std::nullopt);
    if (!started) return;
    started->wait(ctx, blocks_);
    auto* const next = state_.data() + plan_.header.next();
    for (int rank = 0; rank < who_.size; ++rank) {
      auto const to = plan_.messages_of(rank, turn_);
      if (senders_[at(rank)] != who_.rank)
        runtime::enqueue_copy(who_, ctx, next + to.begin, gathered_of(rank), at(to.size()));
    }
  }
  //! Completes the all-gather in flight. If the communicator has failed, it abandons the all-gather
  //! and returns false, like lagged_mask_allgather::drain().
  SCAPE_COLD bool drain(caller op, context_type const& ctx, C& comm) {
    runtime::drain(op, beside_.after(op, ctx), comm);
    try {
      wait(ctx);
      runtime::drain(op, ctx, comm);  // also complete the copies that wait() has enqueued
      return true;
    } catch (std::exception const&) {
      return false;
    }
  }
  //! Switches to the all-gathered bases, and strengthens damping up to `fade`, unless `skip` points
  //! to true. Call wait() first.
  void adopt(caller op, context_type const& ctx, bool const* skip, damping_fade fade = {}) const {
    auto job = job_on(state_.data(), basis_task::adopt);
    job.fade = fade;
    job.skip = skip;
    for_each_basis(op, ctx, plan_.header.matrices, job);
  }
  //! Resets the next bases to the current ones, because a failed all-gather may have corrupted
  //! them.
  void discard_next(caller op) const {
    auto const& h = plan_.header;
    runtime::copy(op, state_.data() + h.next(), state_.data() + h.current(), at(h.message_bytes));
  }

 private:
  using runtime = detail::runtime<context_type>;

  [[nodiscard]] static std::int64_t gather_bytes(damping_plan const& plan, int ranks) noexcept {
    return plan.header.message_bytes + ranks * seal_bytes<C>;
  }
  //! The plan's matrices, in the context's memory.
  [[nodiscard]] damped_matrix* table() const noexcept {
    return reinterpret_cast<damped_matrix*>(state_.data() + sizeof(damping_header));
  }
  [[nodiscard]] float* drift() const noexcept {
    return reinterpret_cast<float*>(state_.data() + plan_.header.drift());
  }
  [[nodiscard]] float* spare_floats() const noexcept {
    return reinterpret_cast<float*>(spare_.data());
  }
  //! Returns where this rank keeps the sketches of the matrices whose observer is `rank`.
  [[nodiscard]] float* sketches_of(std::int64_t rank) const noexcept {
    if (rank != who_.rank) return spare_floats() + plan_.sketch_begins[at(rank)];
    return reinterpret_cast<float*>(state_.data() + plan_.header.sketches());
  }
  [[nodiscard]] std::span<std::byte> sketch_of(damped_matrix const& m) const noexcept {
    return std::as_writable_bytes(
        std::span(sketches_of(m.observer) + m.sketch, at(m.shape().sketch_floats())));
  }
  //! Lays out the all-gather of `turn`, and returns its size. A rank's block has the bases of all
  //! the observers for which it sends.
  std::size_t lay_out_blocks(refresh_turn turn) noexcept {
    turn_ = turn;
    std::ranges::fill(blocks_, 0);
    for (int rank = 0; rank < who_.size; ++rank) {
      auto& block = blocks_[at(senders_[at(rank)])];
      offsets_[at(rank)] = std::exchange(block, block + plan_.messages_of(rank, turn).size());
    }
    std::int64_t total = 0;
    for (std::size_t rank = 0; rank < blocks_.size(); ++rank) {
      block_begins_[rank] = total;
      total += blocks_[rank] = sealed_size<C>(blocks_[rank]);
    }
    return at(total);
  }
  [[nodiscard]] std::byte* gathered_of(int observer) const noexcept {
    return gathered_.data() + block_begins_[at(senders_[at(observer)])] + offsets_[at(observer)];
  }
  [[nodiscard]] basis_job job_on(std::byte* state, basis_task task) const noexcept {
    auto const& h = plan_.header;
    return {task,
            reinterpret_cast<damped_matrix*>(state + sizeof(h)),
            state + h.current(),
            state + h.next(),
            bases_.data(),
            reinterpret_cast<float*>(state + h.sketches()),
            who_.rank,
            nullptr};
  }

  damping_plan plan_;
  caller who_;
  std::span<std::byte> state_;
  std::span<float> bases_, projections_, observed_, carries_;
  carry carry_{carries_.data(), carries_.data() + plan_.carry_floats};
  // These members describe the all-gather of the latest refresh.
  std::span<std::byte> gathered_;
  std::vector<std::int64_t> blocks_, block_begins_, offsets_;
  refresh_turn turn_;
  //! The rank that estimates each observer's bases: in the trainer's step, and in that refresh.
  std::vector<int> substitutes_, senders_;
  std::optional<typename runtime::buffer> own_spare_;
  std::span<std::byte> spare_;  //!< The sketches of all matrices, and then their projections.
  typename runtime::beside beside_;
  std::optional<sealed_collective<C>> gather_;
};

}  // namespace scape::detail
