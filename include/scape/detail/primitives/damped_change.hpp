// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Splits a weight update into the per-matrix jobs that the damping passes run.

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <span>
#include <utility>

#include <scape/detail/base/tensor_view.hpp>
#include <scape/detail/host/damped_change.hpp>
#include <scape/detail/primitives/direction_damping.hpp>

namespace scape::detail {

//! The shard owner's exact weights minus the model's rounded weights, for the range `elements` of
//! the vector.
struct weight_rest {
  float* values = nullptr;
  index_range elements = {};
};

//! Damps the weight update in `range`, and applies the matrices' weight decay. Ranges must be
//! processed in ascending order, because a row or a transposed matrix may span several of them.
//! Such a row or matrix is damped together with its last range, and that range's `rest` receives
//! the rounding errors.
template <communicator C, class Weights>
struct damped_change {
  using context_type = typename C::context_type;
  using T = pointee<Weights>;

  caller op;
  context_type ctx;
  damper<C>& bases;
  row_pass pass;  //!< the settings of the pass; apply() requires row_mode::in_place
  //! A pointer or tensor_view in which the optimizer's vector starts at index `shift`.
  Weights weights;
  index_range range;
  std::int64_t shift = 0;
  weight_rest rest = {};

  //! Decodes the weight updates in the shards' messages, damps them and adds them to the weights.
  //! Transposed matrices need an extra pass before and after, because the messages do not list
  //! their elements row by row.
  SCAPE_NOINLINE void apply(masked_shards const& shards, message_set const& messages) const {
    run(row_mode::project, /*only_transposed=*/true);
    change_source source{messages.format};
    for_each_message(shards, messages, [&](shard_message const& m) {
      source.add(m);
      if (source.count < source.capacity && m.shard + 1 < shards.size()) return;
      auto const first = m.shard + 1 - source.count;
      apply(shards.only(first, source.count), source, range.begin + shards.begin(first));
      source.count = 0;
    });
    run(row_mode::in_place, /*only_transposed=*/true);
  }

  // If the caller updates the weights itself, it calls begin() before and end() afterwards to damp
  // the difference. See row_pass::has_gains.
  void begin() const { run(row_mode::project, pass.has_gains); }
  void end() const { run(row_mode::in_place, /*only_transposed=*/false); }

 private:
  [[nodiscard]] SCAPE_NOINLINE row_job<T> job_of(damped_matrix const& m, index_range rows) const {
    auto const first = m.begin + rows.begin * m.columns;
    T const* const matrix = address_of(window_at(weights, m.begin + shift, 1));
    auto job = bases.rows_of(m, matrix, rows);
    job.first = static_cast<std::uint32_t>(first + shift);
    job.out = reinterpret_cast<std::byte*>(rest.values);
    job.window = {rest.elements.begin - first, rest.elements.end - first};
    job.decay_factor = bases.decay_factor(m);
    return job;
  }

  //! Runs one pass over the matrices. row_mode::project handles the rows that begin in `range`, and
  //! row_mode::in_place those that end in it.
  SCAPE_NOINLINE void run(row_mode mode, bool only_transposed) const {
    auto each = pass;
    each.mode = mode;
    row_jobs<context_type, T> jobs;
    for (auto const& m : bases.plan().touching(range)) {
      if (only_transposed && m.transposed == 0) continue;
      auto const row_at = [&](std::int64_t element) {
        return mode == row_mode::project ? m.rows_begun(element) : m.rows_ended(element);
      };
      index_range const rows{row_at(range.begin), row_at(range.end)};
      auto job = job_of(m, rows);
      if (mode == row_mode::in_place) job.drift = bases.drift_from(m, rows.begin);
      jobs.add(job);
      if (jobs.full()) jobs.damp(op, ctx, each);
    }
    jobs.damp(op, ctx, each);
  }

  //! Applies one batch of messages, `source`, which covers the vector from element `begin` on.
  void apply(masked_shards const& shards, change_source const& source, std::int64_t begin) const {
    auto const end = begin + source.begin[source.count];
    if (begin == end) return;
    std::array<change_job<T>, batch_tensors> jobs = {};
    std::size_t count = 0;
    auto const enqueue = [&] {
      std::span<change_job<T> const> const all(jobs.data(), std::exchange(count, 0));
      if (!all.empty()) apply_damped(op, ctx, shards, source, all, pass);
    };
    auto const add = [&](row_job<T> rows, std::int64_t first, std::int64_t n) -> change_job<T>& {
      if (count == jobs.size()) enqueue();
      rows.projections = nullptr;
      return jobs[count++] = {
                 rows, first - begin, {std::max(begin, first) - first, std::min(end - first, n)}};
    };
    auto next = begin;
    auto const add_undamped_until = [&](std::int64_t last) {
      for_each_run(weights + (next + shift), last - next, [&](auto offset, T* values, auto n) {
        auto const rows = (n - 1) / segment_columns + 1;
        if (values != nullptr)
          add({values, rows, {segment_columns, 0}, nullptr, nullptr}, next + offset, n);
      });
    };
    auto const carry = bases.next_carry();
    auto const add_rows = [&](damped_matrix const& m, index_range rows, bool finishes) {
      if (rows.size() == 0) return;
      auto& job = add(job_of(m, rows), m.begin + rows.begin * m.columns, rows.size() * m.columns);
      job.corrects = finishes;
      if (job.origin < 0) job.carry_in = carry.in;
      if (finishes) {
        job.drift = bases.drift_from(m, rows.begin);
      } else {
        job.carry_out = carry.out;
      }
    };
    for (auto const& m : bases.plan().touching({begin, end})) {
      if (m.transposed != 0) continue;
      add_undamped_until(m.begin);
      add_rows(m, {m.rows_ended(begin), m.rows_ended(end)}, /*finishes=*/true);
      add_rows(m, {m.rows_ended(end), m.rows_begun(end)}, /*finishes=*/false);
      next = std::min(m.end(), end);
    }
    add_undamped_until(end);
    enqueue();
  }
};

}  // namespace scape::detail
