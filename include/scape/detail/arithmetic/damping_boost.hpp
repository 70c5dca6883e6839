// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Adapts each matrix's boost: the factor b >= 1 by which its weight update is damped less.
//!
//! Damping a weight update prevents overshooting. At a learning rate that is too low to overshoot,
//! it would only slow the run. So b starts from the ratio of the weights' scale to the rate, and
//! then follows the drift of the updates: it grows while they keep their course from one window of
//! steps to the next, and shrinks while they are noise or oscillate. docs/update.md has the rule.
//! While damping fades in, the drift says nothing yet, so b follows only that ratio. Whatever b is,
//! damping_strength.hpp bounds each direction.
//!
//! Every rank computes b from the weights and their updates, which are the same on all ranks, with
//! correctly rounded operations in a fixed order. So b needs no message. damping_basis.hpp
//! describes the Team.

#include <cmath>
#include <cstddef>
#include <cstdint>

#include <scape/detail/arithmetic/damping_strength.hpp>
#include <scape/detail/arithmetic/norm.hpp>

namespace scape::detail {

//! Sets the boost of one matrix per call, for the weight update that is applied next. Pointers are
//! to the context's memory. Weights is a pointer or a tensor_view.
template <class Weights>
struct boost_job {
  damped_matrix* matrices;
  std::byte* current;  //!< The encoded bases that are in use.
  float* bases;
  //! The drift sums of the current and the previous window. They add up the weight updates'
  //! projections onto the basis, as rows x directions for each matrix.
  float *drift, *last_drift;
  Weights weights;     //!< The weights before the update, indexed like the optimizer's vector.
  std::int64_t shift;  //!< The index in `weights` of that vector's first element.
  bool const* skip;

  template <class Team>
  SCAPE_HOST_DEVICE void operator()(Team const& team, std::int64_t number) const {
    auto const m = matrices[number];
    if ((skip != nullptr && *skip) || m.directions == 0 || m.rate == 0) return;
    damping_strength const strength(m, {current, m}, bases);
    auto next = m.boost;
    bool const is_first = next.peak_rate == 0, rises = m.rate > next.peak_rate;
    bool const ends_window = next.updates == boost_state::window;
    bool const fades = next.fade.is_under_way();
    bool const estimates = is_first || ends_window || fades || (rises && next.factor > 1);
    auto const safe = estimates ? safe_boost(team, m) : 0;
    if (rises) next.factor = is_first ? bounded(safe) : at_higher_rate(next, m.rate, safe);
    if (rises || ends_window) next.peak_rate = m.rate;
    if (ends_window) next.factor = after_window(team, m, next, strength, /*may_grow=*/!rises);
    if (fades) next.factor = during_fade(strength, safe);
    next.updates = static_cast<std::int16_t>(ends_window ? 1 : next.updates + 1);
    if (next.factor != m.boost.factor) strength.write_shrinks(team, next.factor);
    team.synchronize();  // All threads must have read the old state.
    team.each(1, [&](std::int64_t) { matrices[number].boost = next; });
  }

 private:
  //! A step of safe_step * rms(W) / sqrt(columns) per element is taken not to overshoot.
  static constexpr double safe_step = 0.3;
  //! The updates of a sparsity warm-up are less stale, and may be this many times as large.
  static constexpr double fade_room = 5;
  //! The boost stays as it is at this cosine between two drift sums. Noise gives less.
  static constexpr double target_cosine = 0.45;
  //! Most of what a thin matrix learns lies in its damped directions, so only oscillation, and not
  //! noise, lowers its boost.
  static constexpr double thin_target_cosine = 0;
  static constexpr double no_cosine = 2;    //!< No cosine has this value.
  static constexpr double most_growth = 2;  //!< per window
  static constexpr std::int64_t most_samples = 1024;
  //! A weight of this magnitude, such as a masked score of -1e4, says nothing about the others.
  static constexpr float huge_weight = 16;

  SCAPE_HOST_DEVICE static float bounded(double boost) noexcept {
    return static_cast<float>(boost > 1 ? smaller(boost, double{boost_state::most}) : 1);
  }

  //! Returns the root mean square of the matrix's weights, from one pseudo-random element in each
  //! of up to most_samples equal ranges. Huge and non-finite weights count as 0.
  template <class Team>
  SCAPE_HOST_DEVICE double weight_scale(Team const& team, damped_matrix const& m) const {
    auto const n = m.rows * m.columns, samples = n < most_samples ? n : most_samples;
    auto const squares = team.sum(samples, [&](std::int64_t i) {
      auto const offset =
          i * n / samples + scrambled(static_cast<std::uint32_t>(i)) % (n / samples);
      auto const w = static_cast<float>(weights[m.begin + shift + offset]);
      return magnitude_bits(w) < magnitude_bits(huge_weight) ? exact_product(w, w) : 0.0;
    });
    return std::sqrt(squares / static_cast<double>(samples));
  }

  //! Returns the boost at which the matrix's rate gives a step of safe_step's size.
  template <class Team>
  SCAPE_HOST_DEVICE double safe_boost(Team const& team, damped_matrix const& m) const {
    auto const step = static_cast<double>(m.rate) * std::sqrt(static_cast<double>(m.columns));
    return safe_step * weight_scale(team, m) / step;
  }

  //! The weights' scale says nothing about a LoRA factor, whose steps the other factor scales. So a
  //! thin matrix stays at its bound.
  SCAPE_HOST_DEVICE static float during_fade(damping_strength const& strength,
                                             double safe) noexcept {
    auto const useful = strength.useful_boost();
    return bounded(strength.is_thin() ? useful : smaller(fade_room * safe, useful));
  }

  //! Returns the boost for a rate above the window's peak, as in a warm-up or after a restart. The
  //! boosted step does not grow with the rate, unless it stays safe.
  SCAPE_HOST_DEVICE static float at_higher_rate(boost_state const& boost, float rate,
                                                double safe) noexcept {
    auto const same_step = exact_product(boost.factor, boost.peak_rate) / static_cast<double>(rate);
    return bounded(larger(smaller(safe, double{boost.factor}), same_step));
  }

  //! Returns the cosine between the two drift sums, or no_cosine if they are zero or not finite.
  //!
  //! It is the smaller of two measures. The cosine of the whole sums follows the direction that
  //! moves farthest. In an output layer, that is where the rows of rare tokens drift at any rate.
  //! The weighted mean of the directions' cosines follows the sharpest direction, which overshoots
  //! first, but it is noisier.
  template <class Team>
  SCAPE_HOST_DEVICE double drift_cosine(Team const& team, damped_matrix const& m) const {
    auto const *const now = drift + m.projections, *const before = last_drift + m.projections;
    basis_message const basis(current, m);
    double all_now = 0, all_before = 0, all_along = 0, cosines = 0, sharpness = 0;
    for (std::int64_t k = 0; k < m.directions; ++k) {
      auto const dot = [&](float const* a, float const* b) {
        return team.sum(m.rows, [&](std::int64_t row) {
          return exact_product(a[row * m.directions + k], b[row * m.directions + k]);
        });
      };
      auto const of_now = dot(now, now), of_before = dot(before, before), along = dot(now, before);
      all_now += of_now;
      all_before += of_before;
      all_along += along;
      if (of_now * of_before == 0) continue;
      auto const weight = static_cast<float>(std::sqrt(static_cast<double>(basis.share(k))));
      cosines += exact_product(weight, static_cast<float>(along / std::sqrt(of_now * of_before)));
      sharpness += static_cast<double>(weight);
    }
    auto const squares = all_now * all_before;
    if (!is_finite(squares) || squares == 0) return no_cosine;
    auto const whole = all_along / std::sqrt(squares);
    return sharpness > 0 ? smaller(cosines / sharpness, whole) : whole;
  }

  //! Returns the boost adapted to the last two windows' drift, and begins a new window. The basis
  //! changes so slowly that the sums need no conversion when it is refreshed.
  //!
  //! The boost must not grow while the rate rises. Updates drift in a warm-up because the rate is
  //! low on purpose, and a boost that undoes the warm-up costs loss at the end of the run.
  template <class Team>
  SCAPE_HOST_DEVICE float after_window(Team const& team, damped_matrix const& m,
                                       boost_state const& boost, damping_strength const& strength,
                                       bool may_grow) const {
    auto const cosine = drift_cosine(team, m);
    team.each(m.rows * m.directions, [&](std::int64_t i) {
      last_drift[m.projections + i] = drift[m.projections + i];
      drift[m.projections + i] = 0;
    });
    if (cosine == no_cosine) return boost.factor;
    auto const base = cosine + (1 - (strength.is_thin() ? thin_target_cosine : target_cosine));
    auto const square = base > 0 ? base * base : 0;
    auto const growth = smaller(square * square, may_grow ? most_growth : 1);
    auto const grown = static_cast<double>(boost.factor) * growth;
    return bounded(smaller(grown, strength.useful_boost()));
  }
};

}  // namespace scape::detail
