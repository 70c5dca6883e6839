// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Estimates, encodes and decodes a matrix's damping basis, with the same code on the host and on
//! CUDA. The basis approximates the leading eigenvectors of G^T G for the gradient G. One rank, the
//! matrix's observer, estimates it from a sketch, which sums G^T G U for the current basis U.
//!
//! A Team is the group of threads that runs a function. team.each(n, f) calls f(j) for all j < n,
//! and team.sum(n, f) adds the resulting doubles over sum_lanes lanes, as norm.hpp defines. The
//! same thread always handles the same index j.

#include <algorithm>
#include <bit>
#include <cmath>
#include <cstddef>
#include <cstdint>

#include <scape/detail/update/damping.hpp>
#include <scape/detail/update/norm.hpp>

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

//! Describes one matrix within the optimizer's flat vector. A matrix with no directions is not
//! damped, and only gets weight decay. Checkpoints store this struct: see docs/formats.md.
struct damped_matrix {
  std::int64_t begin = 0, rows = 0, columns = 0, directions = 0;
  std::int64_t observer = 0;  //!< The rank that estimates the basis from its gradients.
  //! The byte offset of the encoded basis. The offsets below count floats.
  std::int64_t message = 0;
  //! The offsets of the sketch and of the gradient's projections in the observer's arrays.
  std::int64_t sketch = 0, observed = 0;
  //! The offsets of the decoded basis and of the weights' projections in every rank's arrays.
  std::int64_t basis = 0, projections = 0;
  std::int32_t transposed = 0;  //!< 1 if the matrix is column-major
  std::int32_t group = 0;
  float decay_scale = 1;   //!< its span's lr_scale times decay_scale
  float decay_factor = 1;  //!< 1 - lr * weight decay, for the next weight update to be applied

  //! Returns the number of rows that end before the vector's `element`. In a column-major matrix,
  //! all rows count as ending with the matrix.
  [[nodiscard]] std::int64_t rows_ended(std::int64_t element) const noexcept {
    if (element >= end()) return rows;
    return element <= begin || transposed != 0 ? 0 : (element - begin) / columns;
  }
  //! Returns the number of rows that begin before the vector's `element`. In a column-major matrix,
  //! all rows count as beginning with the matrix.
  [[nodiscard]] std::int64_t rows_begun(std::int64_t element) const noexcept {
    if (element <= begin) return 0;
    return element >= end() || transposed != 0 ? rows : (element - begin - 1) / columns + 1;
  }
  [[nodiscard]] SCAPE_HOST_DEVICE bool is_observed_by(int rank) const noexcept {
    return observer == rank && directions > 0;
  }
  [[nodiscard]] std::int64_t end() const noexcept { return begin + rows * columns; }
  [[nodiscard]] SCAPE_HOST_DEVICE basis_shape shape() const noexcept {
    return {static_cast<int>(columns), static_cast<int>(directions)};
  }
  [[nodiscard]] SCAPE_HOST_DEVICE std::int64_t message_bytes() const noexcept {
    return (directions * (std::int64_t{sizeof(float)} + columns) + 15) / 16 * 16;
  }
};

//! Sets the decay_factor of matrix i. Pointers are to the context's memory.
struct set_decay_factor {
  damped_matrix* matrices;
  group_arguments const* groups;
  bool const* paused;  //!< If not null, a flag per parameter group that turns its weight decay off.

  SCAPE_HOST_DEVICE void operator()(std::int64_t i) const noexcept {
    auto& m = matrices[i];
    bool const is_paused = paused != nullptr && paused[m.group];
    m.decay_factor = is_paused ? 1 : groups[m.group].decayed(1, m.decay_scale);
  }
};

//! The wire format of a damping basis. Each element is an 8-bit code, and decodes to a multiple of
//! code * |code|. This quadratic scale preserves small elements when a direction has an outlier.
struct basis_message {
  float* shares;       //!< each direction's eigenvalue, over the sum of all eigenvalues
  std::int8_t* codes;  //!< directions x columns

  SCAPE_HOST_DEVICE basis_message(std::byte* messages, damped_matrix const& m) noexcept
      : shares(reinterpret_cast<float*>(messages + m.message)),
        codes(reinterpret_cast<std::int8_t*>(shares + m.directions)) {}

  //! Returns code i of the pseudo-random initial basis. Its shares are 0, so it damps nothing.
  [[nodiscard]] SCAPE_HOST_DEVICE static std::int8_t first_code(std::int64_t i) noexcept {
    auto const hash = scrambled(scrambled(static_cast<std::uint32_t>(i) + 1));
    return static_cast<std::int8_t>(static_cast<int>((hash >> 24) | 1U) - 128);
  }
  //! Returns direction k's share, or 0 if it is not in [0, 2], as in a corrupt checkpoint.
  [[nodiscard]] SCAPE_HOST_DEVICE float share(std::int64_t k) const noexcept {
    return bit_cast<std::uint32_t>(shares[k]) <= bit_cast<std::uint32_t>(2.0F) ? shares[k] : 0;
  }
};

enum class basis_task : std::uint8_t {
  forget,   //!< clears this rank's sketches after a skipped step
  refresh,  //!< estimates new bases from this rank's sketches, and encodes them into `next`
  adopt,    //!< decodes the bases that differ in `next`, and copies them to `current`
  decode    //!< decodes all bases from `current`
};

//! Runs a basis_task on one matrix per call. Pointers are to the context's memory.
struct basis_job {
  basis_task task;
  damped_matrix const* matrices;
  std::byte *current, *next;
  float *bases, *sketches;
  int rank;
  bool const* skip;
  index_range due = {};  //!< the bytes of `next` that basis_task::refresh writes

  template <class Team>
  SCAPE_HOST_DEVICE void operator()(Team const& team, std::int64_t number) const {
    auto const m = matrices[number];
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
    if (task == basis_task::adopt && !is_new(team, m)) return;
    basis_message const from(task == basis_task::adopt ? next : current, m);
    decode(team, m, from);
    if (task == basis_task::adopt) copy(team, m, from, {current, m});
  }

 private:
  //! Damping keeps at least this fraction of the component along each direction. Otherwise a matrix
  //! with low-rank gradients would not learn.
  static constexpr double least_kept = 1.0 / 32;
  //! Each estimate mixes in the pseudo-random initial basis with this weight, to ensure full rank.
  static constexpr double admixture = 0x1p-21;
  //! A matrix is a lookup table if at most this fraction of its rows has a gradient.
  static constexpr double table_share = 0.25;
  //! Weight updates are normally damped less than gradients. A matrix with fewer rows or columns
  //! than this, such as a LoRA factor, has too few directions for that, and damps both equally.
  static constexpr std::int64_t thin_side = 32;

  SCAPE_HOST_DEVICE static double product(float a, float b) noexcept {
    // The product of two floats is exact in double.
    return static_cast<double>(a) * static_cast<double>(b);
  }

  template <class Team>
  SCAPE_HOST_DEVICE bool is_new(Team const& team, damped_matrix const& m) const {
    auto const differs = [&](std::int64_t i) {
      return next[m.message + i] == current[m.message + i] ? 0.0 : 1.0;
    };
    return team.sum(m.message_bytes(), differs) > 0;
  }
  template <class Team>
  SCAPE_HOST_DEVICE static void copy(Team const& team, damped_matrix const& m, basis_message from,
                                     basis_message to) {
    team.each(m.directions, [&](std::int64_t k) { to.shares[k] = from.shares[k]; });
    team.each(m.directions * m.columns, [&](std::int64_t i) { to.codes[i] = from.codes[i]; });
  }

  template <class Team>
  SCAPE_HOST_DEVICE void decode(Team const& team, damped_matrix const& m,
                                basis_message from) const {
    double others = 1;
    for (std::int64_t k = 0; k < m.directions; ++k) {
      auto const* const codes = from.codes + k * m.columns;
      auto* const u = bases + m.basis + k * m.shape().stride();
      auto const square = team.sum(m.columns, [&](std::int64_t j) {
        u[j] = static_cast<float>(codes[j] * (codes[j] < 0 ? -codes[j] : codes[j]));
        return product(u[j], u[j]);
      });
      auto const unit = static_cast<float>(square > 0 ? 1 / std::sqrt(square) : 0);
      auto const within = k % direction_group;
      auto* const by_column = bases + m.basis + m.shape().by_column(k - within) + within;
      team.each(m.columns, [&](std::int64_t j) { by_column[j * direction_group] = u[j] *= unit; });
      others -= static_cast<double>(from.share(k));
    }
    auto const mean = (others > 0 ? others : 0) / static_cast<double>(m.columns - m.directions);
    team.each(m.directions, [&](std::int64_t k) {
      auto const share = static_cast<double>(from.share(k));
      auto const ratio = share > mean ? std::sqrt(mean / share) : 1;
      auto const kept = ratio > least_kept ? ratio : least_kept;
      auto* const shrinks = bases + m.basis + m.shape().shrinks();
      shrinks[k] = static_cast<float>(1 - kept);
      bool const is_thin = m.rows < thin_side || m.columns < thin_side;
      shrinks[max_damping + k] =
          static_cast<float>(1 - (is_thin ? kept : std::sqrt(kept * std::sqrt(kept))));
    });
  }

  //! Returns how many directions may be damped, given the numbers of rows and columns that had a
  //! nonzero gradient. Returns 0 for a lookup table such as an embedding, where few rows have a
  //! gradient in any step, because its leading directions are what it must learn.
  template <class Team>
  SCAPE_HOST_DEVICE std::int64_t most_directions(Team const& team, damped_matrix const& m) const {
    auto const* const energy = sketches + m.sketch + m.directions * m.columns;
    auto const rows = static_cast<double>(sketches[m.sketch + m.shape().used_rows_offset()]);
    auto const columns =
        team.sum(m.columns, [&](std::int64_t j) { return energy[j] == 0 ? 0.0 : 1.0; });
    if (rows <= table_share * static_cast<double>(m.rows)) return 0;
    return static_cast<std::int64_t>(rows < columns ? rows : columns) / rank_per_direction;
  }

  //! Estimates a new basis by one step of subspace iteration on the mean of the last estimate and
  //! the sketch. Both are normalized to a trace of 1, so a gradient spike gets no extra weight.
  template <class Team>
  SCAPE_HOST_DEVICE void refresh(Team const& team, damped_matrix const& m) const {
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
        v[j] = static_cast<float>(product(seen, v[j]) + product(known, u[j]) +
                                  product(mixed, basis_message::first_code(k * n + j)));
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

  template <class Team>
  SCAPE_HOST_DEVICE void clear_sketch(Team const& team, damped_matrix const& m) const {
    for (std::int64_t k = 0; k <= m.directions; ++k)
      team.each(m.columns, [&](std::int64_t j) { sketches[m.sketch + k * m.columns + j] = 0; });
    team.each(1, [&](std::int64_t) { sketches[m.sketch + m.shape().used_rows_offset()] = 0; });
  }

  //! Orthonormalizes row k against the earlier rows by modified Gram-Schmidt. Returns the row's
  //! length after orthogonalization and before normalization.
  template <class Team>
  SCAPE_HOST_DEVICE static float orthonormalize(Team const& team, float* rows, std::int64_t k,
                                                std::int64_t n) {
    auto* const v = rows + k * n;
    auto const dot = [&](float const* with) {
      return team.sum(n, [&](std::int64_t j) { return product(v[j], with[j]); });
    };
    for (auto const* q = rows; q != v; q += n) {
      auto const along = static_cast<float>(dot(q));
      team.each(n, [&](std::int64_t j) {
        v[j] = static_cast<float>(static_cast<double>(v[j]) - product(along, q[j]));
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
      return product(square * square, square * square);
    });
    auto const norm = std::sqrt(std::sqrt(std::sqrt(eighth_powers)));
    auto const scale = static_cast<float>(norm > 0 ? 127 * 127 / norm : 0);
    team.each(n, [&](std::int64_t j) {
      auto const twice = static_cast<int>(2 * std::sqrt(product(scale, std::fabs(v[j]))));
      codes[j] = static_cast<std::int8_t>((v[j] < 0 ? -1 : 1) * ((twice + 1) / 2));
    });
  }
};

}  // namespace scape::detail
