// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A checkpoint of a delayed run can hold a weight update that is not yet applied. To damp it, this
//! file projects the gains (new minus old weights) onto the damping bases, on the host. It sums in
//! the order that arithmetic/damped_change.hpp defines, so that a resumed run is bitwise identical
//! to an uninterrupted one.

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

template <communicator C>
class loaded_gains {
 public:
  //! Needs options.damping. The context's work must have finished before each call.
  SCAPE_COLD loaded_gains(caller op, optimizer_state<C> const& s)
      : op_(op),
        s_(s),
        plan_(s.damping->plan()),
        bases_(to_host<float>(s.damping->bases())),
        held_(s.where.boundaries.size()) {
    for (auto const& m : plan_.matrices)
      sums_.emplace_back(at(m.rows * m.shape().segments() * m.directions));
  }

  //! Adds weight differences to the projections. `piece` is in the context's memory, and its
  //! indices refer to the weights and must ascend within each shard. To keep the order of
  //! summation, a value whose row segment begins in an earlier shard is held back until finish().
  SCAPE_COLD void add(std::span<indexed_value const> piece) {
    auto const& cuts = s_.where.boundaries;
    for (auto const& gain : to_host(piece)) {
      if (gain.index() < 0) continue;
      auto const has_begun = [&](bucket<C> const& b) { return b.model_begin <= gain.index(); };
      auto const& b = *(std::partition_point(s_.buckets.begin(), s_.buckets.end(), has_begun) - 1);
      auto const e = gain.index() - b.model_begin + b.begin;
      auto const shard = at(std::upper_bound(cuts.begin(), cuts.end(), e) - cuts.begin() - 1);
      if (!project(e, gain.value, cuts[shard]))
        held_[shard].push_back(indexed_value::of(e, gain.value));
    }
  }
  //! Completes the projections and copies them to the context's memory, where a damping pass with
  //! row_pass::has_gains reads them.
  SCAPE_COLD void finish() {
    for (auto const& of_shard : held_) {
      for (auto const& gain : of_shard) project(gain.index(), gain.value, 0);
    }
    for (auto sums = sums_.begin(); auto const& m : plan_.matrices) {
      std::vector<float> totals(at(m.rows * m.directions));
      for (std::size_t i = 0; auto const sum : *sums++) totals[i++ % totals.size()] += sum;
      if (m.transposed != 0) continue;
      runtime::copy(op_, s_.damping->projections_of(m), totals.data(),
                    std::span(totals).size_bytes());
    }
  }

 private:
  using runtime = typename optimizer_state<C>::runtime;

  template <class T>
  [[nodiscard]] std::vector<T> to_host(std::span<T const> from) const {
    std::vector<T> copy(from.size());
    runtime::copy(op_, copy.data(), from.data(), from.size_bytes());
    return copy;
  }
  //! Adds `gain`, the weight difference at element `e` of the vector, to its row's projections.
  //! Adds nothing and returns false if the row segment that contains `e` begins before element
  //! `first`.
  bool project(std::int64_t e, float gain, std::int64_t first) {
    for (auto const& m : plan_.touching({e, e + 1})) {
      auto const row = (e - m.begin) / m.columns, j = (e - m.begin) % m.columns;
      if (e - j % segment_columns < first) return false;
      auto* const sums = sums_[at(&m - plan_.matrices.data())].data() +
                         (j / segment_columns * m.rows + row) * m.directions;
      for (std::int64_t k = 0; k < m.directions; ++k) {
        auto const u = bases_[at(m.basis + k * m.shape().stride() + j)];
        sums[k] =
            optimizer_state<C>::on_host ? fmadd(gain, u, sums[k]) : std::fma(gain, u, sums[k]);
      }
    }
    return true;
  }

  caller op_;
  optimizer_state<C> const& s_;
  damping_plan const& plan_;
  std::vector<float> bases_;
  // Each matrix's partial projections, with the shape segments x rows x directions.
  std::vector<std::vector<float>> sums_;
  // Each shard's values that are held back until finish().
  std::vector<std::vector<indexed_value>> held_;
};

}  // namespace scape::detail
