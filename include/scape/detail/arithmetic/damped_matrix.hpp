// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What damping stores for each matrix.

#include <cmath>
#include <cstddef>
#include <cstdint>

#include <scape/detail/arithmetic/damping.hpp>
#include <scape/detail/arithmetic/damping_fade.hpp>

namespace scape::detail {

//! The product of two floats is exact in double, so a fused multiply-add cannot change a sum of
//! such products.
SCAPE_HOST_DEVICE inline double exact_product(float a, float b) noexcept {
  return static_cast<double>(a) * static_cast<double>(b);
}

SCAPE_HOST_DEVICE inline double smaller(double a, double b) noexcept { return a < b ? a : b; }
SCAPE_HOST_DEVICE inline double larger(double a, double b) noexcept { return a > b ? a : b; }

//! The state of a matrix's boost, which damping_boost.hpp explains.
struct boost_state {
  //! No direction gains from a larger factor: see damping_strength::useful_boost().
  static constexpr float most = 1024;
  static constexpr std::int16_t window = 16;  //!< The weight updates that one drift sum covers.

  float factor = 1;
  //! The highest learning rate in the current window. It is 0 before the first weight update.
  float peak_rate = 0;
  std::int16_t updates = 0;  //!< The weight updates so far in the current window.
  damping_fade fade = {};
  std::uint32_t padding = 0;  //!< Checkpoints store these bytes, so they need a value.
};

//! Describes one matrix within the optimizer's flat vector. A matrix with no directions is not
//! damped, and only gets weight decay. Checkpoints store this struct: see docs/formats.md.
struct damped_matrix {
  std::int64_t begin = 0, rows = 0, columns = 0, directions = 0;
  std::int64_t observer = 0;  //!< The rank that estimates the basis from its gradients.
  //! The byte offset of the encoded basis. The offsets below count floats.
  std::int64_t message = 0;
  //! The offsets of the sketch and of the gradient's projections in the observer's arrays.
  std::int64_t sketch = 0, observed = 0;
  //! The offsets of the decoded basis and of the weights' projections in every rank's arrays. The
  //! latter is also that of the matrix's drift sums.
  std::int64_t basis = 0, projections = 0;
  std::int32_t transposed = 0;  //!< 1 if the matrix is column-major
  std::int32_t group = 0;
  float decay_scale = 1;   //!< its span's lr_scale times decay_scale
  float decay_factor = 1;  //!< 1 - lr * weight decay, for the next weight update to be applied
  float lr_scale = 1;
  float rate = 0;  //!< The magnitude of the learning rate of that weight update.
  boost_state boost = {};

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

//! Sets the rate and the decay_factor of matrix i. Pointers are to the context's memory.
struct set_matrix_arguments {
  damped_matrix* matrices;
  group_arguments const* groups;
  bool const* paused;  //!< If not null, a flag per parameter group that gets no weight update.

  SCAPE_HOST_DEVICE void operator()(std::int64_t i) const noexcept {
    auto& m = matrices[i];
    bool const is_paused = paused != nullptr && paused[m.group];
    m.decay_factor = is_paused ? 1 : groups[m.group].decayed(1, m.decay_scale);
    m.rate = is_paused ? 0 : std::fabs(groups[m.group].lr * m.lr_scale);
  }
};

//! Makes a matrix's next weight update set its boost, as the first one does.
struct restart_boost {
  damped_matrix* matrix;
  SCAPE_HOST_DEVICE void operator()() const noexcept {
    matrix->boost.peak_rate = 0;
    matrix->boost.updates = 0;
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

}  // namespace scape::detail
