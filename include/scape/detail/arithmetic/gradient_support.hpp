// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Finds out from an observed gradient's zeros whether its matrix may be damped.
//!
//! Damping mixes the elements of a row, so it would move weights whose gradient a script masks.
//! Before a matrix is first damped, its observer therefore looks for a zero in a row and a column
//! that both have a gradient. The matrix stays undamped while that element, the witness, stays
//! zero. ReLUs and rounding cause zeros too, but hardly lasting ones where gradients are large. So
//! the witness is the zero in the largest row and column, and a few refuted ones clear the matrix.
//!
//! damping_basis.hpp describes the Team.

#include <cstdint>

#include <scape/detail/arithmetic/damped_matrix.hpp>

namespace scape::detail {

//! The last float of a sketch. It is the largest number of nonzero rows in any observed gradient,
//! or else a witness: a sign bit, two bits that count the refuted witnesses, and the element's
//! index in row-major order.
struct gradient_support {
  static constexpr int index_bits = 29;
  static constexpr std::uint32_t sign = 1U << 31, index_mask = (1U << index_bits) - 1;

  float value = 0;

  [[nodiscard]] SCAPE_HOST_DEVICE static gradient_support of_witness(
      std::uint32_t index, std::uint32_t refuted) noexcept {
    return {bit_cast<float>(sign | refuted << index_bits | index)};
  }
  [[nodiscard]] SCAPE_HOST_DEVICE bool has_witness() const noexcept { return bits() >= sign; }
  [[nodiscard]] SCAPE_HOST_DEVICE std::int64_t witness() const noexcept {
    return bits() & index_mask;
  }
  [[nodiscard]] SCAPE_HOST_DEVICE std::uint32_t refuted() const noexcept {
    return has_witness() ? (bits() - sign) >> index_bits : 0;
  }
  //! Whether a matrix of that many rows may be damped. A lookup table such as an embedding may not.
  //! At most a quarter of its rows have a gradient, and its leading directions are what it learns.
  [[nodiscard]] SCAPE_HOST_DEVICE bool allows_damping(std::int64_t rows) const noexcept {
    return !has_witness() && 4 * static_cast<double>(value) > static_cast<double>(rows);
  }

 private:
  [[nodiscard]] SCAPE_HOST_DEVICE std::uint32_t bits() const noexcept {
    return bit_cast<std::uint32_t>(value);
  }
};

//! Updates the gradient_support in a sketch, to which the job's gradient must have been added.
template <class T>
struct support_job {
  row_job<T> job;

  template <class Team>
  SCAPE_HOST_DEVICE void operator()(Team const& team) const {
    auto& stored = sketch()[job.shape.support_offset()];
    gradient_support const old{stored};  // The sum's barrier lets all threads read it in time.
    gradient_support const seen{static_cast<float>(
        team.sum(job.rows, [&](std::int64_t row) { return is_used(row) ? 1.0 : 0.0; }))};
    bool const is_cleared = old.allows_damping(job.rows) || job.basis[job.shape.shrinks()] != 0;
    auto next = seen.value > old.value ? seen : old;
    if (!is_cleared && seen.allows_damping(job.rows)) {
      next = examine(team, old, seen);
    } else if (!is_cleared && old.has_witness()) {
      next = old;
    }
    team.each(1, [&](std::int64_t) { stored = next.value; });
  }

 private:
  static constexpr std::uint32_t most_refuted = 3;

  [[nodiscard]] SCAPE_HOST_DEVICE float* sketch() const noexcept {
    return reinterpret_cast<float*>(job.out);
  }
  [[nodiscard]] SCAPE_HOST_DEVICE float column_energy(std::int64_t column) const noexcept {
    return sketch()[std::int64_t{job.shape.directions} * job.shape.columns + column];
  }
  [[nodiscard]] SCAPE_HOST_DEVICE bool is_zero(std::int64_t row,
                                               std::int64_t column) const noexcept {
    return magnitude_bits(static_cast<float>(job.values[job.element(row, column)])) == 0;
  }
  //! Whether a row is nonzero, judged only by its first element and its first projection.
  [[nodiscard]] SCAPE_HOST_DEVICE bool is_used(std::int64_t row) const noexcept {
    return job.projections[row * job.shape.directions] != 0 || !is_zero(row, 0);
  }

  //! Returns the old witness if this gradient confirms it, a new one, or else `seen`.
  template <class Team>
  SCAPE_HOST_DEVICE gradient_support examine(Team const& team, gradient_support old,
                                             gradient_support seen) const {
    auto refuted = old.refuted();
    auto const row = old.witness() / job.shape.columns, column = old.witness() % job.shape.columns;
    if (old.has_witness() && row < job.rows) {
      if (!is_zero(row, column)) {
        ++refuted;
      } else if (is_used(row) && column_energy(column) != 0) {
        return old;
      }
    }
    if (refuted >= most_refuted) return seen;
    auto const key = static_cast<std::uint64_t>(
        team.largest(job.rows, [&](std::int64_t i) { return largest_zero_in(i); }));
    if (key == 0) return seen;
    return gradient_support::of_witness(key & gradient_support::index_mask, refuted);
  }

  //! Returns an integer that orders the zeros of all rows by the energies of their row and column,
  //! and whose low bits are the index. It is 0 if the row has no zero that could be a witness.
  [[nodiscard]] SCAPE_HOST_DEVICE double largest_zero_in(std::int64_t row) const noexcept {
    constexpr auto index_bits = gradient_support::index_bits;
    std::int64_t const columns = job.shape.columns;
    if ((row + 1) * columns > gradient_support::index_mask || !is_used(row)) return 0;
    std::int64_t best = 0;
    float energy = 0;
    for (std::int64_t j = 0; j < columns; ++j) {
      if (is_zero(row, j) && column_energy(j) > energy) energy = column_energy(best = j);
    }
    if (energy == 0) return 0;
    double row_energy = 0;
    for (int k = 0; k < job.shape.directions; ++k) {
      auto const projection = job.projections[row * job.shape.directions + k];
      row_energy += exact_product(projection, projection);
    }
    // The product's leading 23 bits and the index fit into the 53 bits of a double.
    auto const size = bit_cast<std::uint64_t>(row_energy * double{energy}) >> 41 | 1;
    return static_cast<double>(size << index_bits |
                               static_cast<std::uint64_t>(row * columns + best));
  }
};

}  // namespace scape::detail
