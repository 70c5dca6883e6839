// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Estimates, encodes and decodes a matrix's damping basis, with the same code on the host and on
//! CUDA. The basis approximates the leading eigenvectors of G^T G for the gradient G. One rank, the
//! matrix's observer, estimates it from a sketch, which sums G^T G U for the current basis U.
//!
//! A Team is the group of threads that runs a function. team.each(n, f) calls f(j) for all j < n,
//! and team.sum(n, f) adds the resulting doubles over sum_lanes lanes, as norm.hpp defines.
//! team.largest(n, f) returns their maximum, or 0. The same thread always handles the same index j.
//! team.sum(), team.largest() and team.synchronize() are barriers.

#include <algorithm>
#include <bit>
#include <cmath>
#include <cstddef>
#include <cstdint>

#include <scape/detail/arithmetic/damping_strength.hpp>
#include <scape/detail/arithmetic/gradient_support.hpp>
#include <scape/detail/arithmetic/norm.hpp>

namespace scape::detail {

//! Returns the number of steps between two refreshes of a basis, `age` steps after damping began.
//! It grows from 2 to 32, because the dominant directions change fastest early in training.
[[nodiscard]] constexpr std::int64_t refresh_interval(std::int64_t age) noexcept {
  auto const eighth = std::clamp<std::int64_t>(age / 8, 2, 32);
  return static_cast<std::int64_t>(std::bit_floor(static_cast<std::uint64_t>(eighth)));
}
[[nodiscard]] constexpr bool refreshes_at(std::int64_t age) noexcept {
  return age >= 0 && age % refresh_interval(age) == 0;
}
//! Returns the number of steps between two gradients that are added to the sketches. It is at least
//! 2, because a refresh may still be reading the sketches during the next step.
[[nodiscard]] constexpr std::int64_t observation_interval(std::int64_t age) noexcept {
  return std::max<std::int64_t>(refresh_interval(age) / 8, 2);
}
[[nodiscard]] constexpr bool observes_at(std::int64_t age) noexcept {
  return age >= 0 && age % observation_interval(age) == 0;
}

enum class basis_task : std::uint8_t {
  forget,   //!< clears this rank's sketches after a skipped step
  refresh,  //!< estimates new bases from this rank's sketches, and encodes them into `next`
  adopt,    //!< advances the fade, decodes the bases in `next`, and copies them to `current`
  decode    //!< decodes all bases from `current`
};

//! Runs a basis_task on one matrix per call. Pointers are to the context's memory.
struct basis_job {
  basis_task task;
  damped_matrix* matrices;
  std::byte *current, *next;
  float *bases, *sketches;
  int rank;
  bool const* skip;
  index_range due = {};    //!< the bytes of `next` that basis_task::refresh writes
  damping_fade fade = {};  //!< the most that basis_task::adopt leaves withheld

  template <class Team>
  SCAPE_HOST_DEVICE void operator()(Team const& team, std::int64_t number) const {
    auto m = matrices[number];
    bool const skipped = skip != nullptr && *skip;
    if (task == basis_task::forget) {
      if (skipped && m.is_observed_by(rank)) clear_sketch(team, m);
      return;
    }
    if (skipped) return;
    if (task == basis_task::refresh) {
      if (m.directions > 0 && m.message >= due.begin && m.message < due.end) refresh(team, m);
      return;
    }
    if (task == basis_task::adopt) {
      bool const fades = fade.withheld < m.boost.fade.withheld;
      // The barrier in is_new() lets all threads read the old fade before it is replaced.
      if (!is_new(team, m) && !fades) return;
      if (fades) m.boost.fade = fade;
      team.each(fades ? 1 : 0, [&](std::int64_t) { matrices[number].boost.fade = fade; });
    }
    basis_message const from(task == basis_task::adopt ? next : current, m);
    decode(team, m, from);
    if (task == basis_task::adopt) copy(team, m, from, {current, m});
  }

 private:
  //! Each estimate mixes in the pseudo-random initial basis with this weight, to ensure full rank.
  static constexpr double admixture = 0x1p-21;

  template <class Team>
  SCAPE_HOST_DEVICE bool is_new(Team const& team, damped_matrix const& m) const {
    auto const differs = [&](std::int64_t i) {
      return next[m.message + i] == current[m.message + i] ? 0.0 : 1.0;
    };
    return team.sum(m.message_bytes(), differs) > 0;
  }
  template <class Team>
  SCAPE_HOST_NOINLINE SCAPE_HOST_DEVICE static void copy(Team const& team, damped_matrix const& m,
                                                         basis_message from, basis_message to) {
    team.each(m.directions, [&](std::int64_t k) { to.shares[k] = from.shares[k]; });
    team.each(m.directions * m.columns, [&](std::int64_t i) { to.codes[i] = from.codes[i]; });
  }

  template <class Team>
  SCAPE_HOST_COLD SCAPE_HOST_DEVICE void decode(Team const& team, damped_matrix const& m,
                                                basis_message from) const {
    if (m.directions == 0) return;
    for (std::int64_t k = 0; k < m.directions; ++k) {
      auto const* const codes = from.codes + k * m.columns;
      auto* const u = bases + m.basis + k * m.shape().stride();
      auto const square = team.sum(m.columns, [&](std::int64_t j) {
        u[j] = static_cast<float>(codes[j] * (codes[j] < 0 ? -codes[j] : codes[j]));
        return exact_product(u[j], u[j]);
      });
      auto const unit = static_cast<float>(square > 0 ? 1 / std::sqrt(square) : 0);
      team.each(m.columns, [&](std::int64_t j) { u[j] *= unit; });
    }
    auto* const basis = bases + m.basis;
    damping_strength const strength(m, from, bases);
    strength.write_bounds(team, /*scales=*/basis + m.shape().by_column(0));
    strength.write_shrinks(team, m.boost.factor);
    for (std::int64_t first = 0; first < m.directions; first += direction_group) {
      team.each(m.columns, [&](std::int64_t j) {
        auto* const to = basis + m.shape().by_column(first) + j * direction_group;
        for (auto k = first; k < first + direction_group; ++k)
          to[k - first] = k < m.directions ? basis[k * m.shape().stride() + j] : 0;
      });
    }
  }

  [[nodiscard]] SCAPE_HOST_DEVICE float& support_of(damped_matrix const& m) const noexcept {
    return sketches[m.sketch + m.shape().support_offset()];
  }
  //! Returns how many directions may be damped, given the numbers of rows and columns that had a
  //! nonzero gradient.
  template <class Team>
  SCAPE_HOST_DEVICE std::int64_t most_directions(Team const& team, damped_matrix const& m) const {
    auto const* const energy = sketches + m.sketch + m.directions * m.columns;
    gradient_support const rows{support_of(m)};
    auto const columns =
        team.sum(m.columns, [&](std::int64_t j) { return energy[j] == 0 ? 0.0 : 1.0; });
    if (!rows.allows_damping(m.rows)) return 0;
    return static_cast<std::int64_t>(smaller(double{rows.value}, columns)) / rank_per_direction;
  }

  //! Estimates a new basis by one step of subspace iteration on the mean of the last estimate and
  //! the sketch. Both are normalized to a trace of 1, so a gradient spike gets no extra weight.
  template <class Team>
  SCAPE_HOST_COLD SCAPE_HOST_DEVICE void refresh(Team const& team, damped_matrix const& m) const {
    basis_message const last(current, m), made(next, m);
    auto* const sketch = sketches + m.sketch;
    auto const n = m.columns;
    auto const* const energy = sketch + m.directions * n;
    auto const most = most_directions(team, m);
    auto const trace = team.sum(n, [&](std::int64_t j) { return static_cast<double>(energy[j]); });
    bool const usable = is_finite(trace) && trace > 0x1p-100 && trace < 0x1p120;
    if (!usable) copy(team, m, last, made);
    for (std::int64_t k = 0; usable && k < m.directions; ++k) {
      auto* const v = sketch + k * n;
      auto const* const u = bases + m.basis + k * m.shape().stride();
      auto const seen = static_cast<float>(0.5 / trace), known = last.share(k) / 2;
      auto const mixed = static_cast<float>(admixture / std::sqrt(static_cast<double>(n)));
      team.each(n, [&](std::int64_t j) {
        v[j] = static_cast<float>(exact_product(seen, v[j]) + exact_product(known, u[j]) +
                                  exact_product(mixed, basis_message::first_code(k * n + j)));
        // Keep columns without a gradient out of the basis. Otherwise damping would leak small
        // values into them, which Adam would amplify.
        if (energy[j] == 0) v[j] = 0;
      });
      auto const share = orthonormalize(team, sketch, k, n);
      team.each(1, [&](std::int64_t) { made.shares[k] = k < most ? share : 0; });
      encode(team, v, n, made.codes + k * n);
    }
    clear_sketch(team, m);
  }

  //! Only a witness of masked gradients outlives a refresh.
  template <class Team>
  SCAPE_HOST_NOINLINE SCAPE_HOST_DEVICE void clear_sketch(Team const& team,
                                                          damped_matrix const& m) const {
    for (std::int64_t k = 0; k <= m.directions; ++k)
      team.each(m.columns, [&](std::int64_t j) { sketches[m.sketch + k * m.columns + j] = 0; });
    team.each(1, [&](std::int64_t) {
      if (!gradient_support{support_of(m)}.has_witness()) support_of(m) = 0;
    });
  }

  //! Orthonormalizes row k against the earlier rows by modified Gram-Schmidt. Returns the row's
  //! length after orthogonalization and before normalization.
  template <class Team>
  SCAPE_HOST_DEVICE static float orthonormalize(Team const& team, float* rows, std::int64_t k,
                                                std::int64_t n) {
    auto* const v = rows + k * n;
    auto const dot = [&](float const* with) {
      return team.sum(n, [&](std::int64_t j) { return exact_product(v[j], with[j]); });
    };
    for (auto const* q = rows; q != v; q += n) {
      auto const along = static_cast<float>(dot(q));
      team.each(n, [&](std::int64_t j) {
        v[j] = static_cast<float>(static_cast<double>(v[j]) - exact_product(along, q[j]));
      });
    }
    auto const length = std::sqrt(dot(v));
    bool const exists = is_finite(length) && length > 0x1p-60;
    auto const unit = static_cast<float>(exists ? 1 / length : 0);
    team.each(n, [&](std::int64_t j) { v[j] = exists ? v[j] * unit : 0; });
    return static_cast<float>(exists ? length : 0);
  }

  //! Quantizes a direction to 8-bit codes. The scale is the 8-norm, which is only slightly above
  //! the largest magnitude and, unlike a maximum, can be computed with team.sum().
  template <class Team>
  SCAPE_HOST_DEVICE static void encode(Team const& team, float const* v, std::int64_t n,
                                       std::int8_t* codes) {
    auto const eighth_powers = team.sum(n, [&](std::int64_t j) {
      auto const square = v[j] * v[j];
      return exact_product(square * square, square * square);
    });
    auto const norm = std::sqrt(std::sqrt(std::sqrt(eighth_powers)));
    auto const scale = static_cast<float>(norm > 0 ? 127 * 127 / norm : 0);
    team.each(n, [&](std::int64_t j) {
      auto const twice = static_cast<int>(2 * std::sqrt(exact_product(scale, std::fabs(v[j]))));
      codes[j] = static_cast<std::int8_t>((v[j] < 0 ? -1 : 1) * ((twice + 1) / 2));
    });
  }
};

}  // namespace scape::detail
