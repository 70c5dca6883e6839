// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! How much of each direction of a basis damping keeps, in a gradient and in a weight update.
//!
//! A gradient keeps the fraction k of a direction, which follows from the basis's eigenvalues. That
//! does not slow the direction by k, because Adam divides each element by its own scale. If the
//! direction lies on one outlier channel, the division undoes all of the damping. So the boost of
//! the weight update is bounded by the direction's pace: the factor at which it moves as fast as
//! under AdamW. docs/update.md has the formulas, and damping_basis.hpp describes the Team.

#include <cmath>
#include <cstdint>

#include <scape/detail/arithmetic/damped_matrix.hpp>

namespace scape::detail {

class damping_strength {
 public:
  //! `m` must have directions, and must outlive this object. `bases` holds all decoded bases.
  SCAPE_HOST_DEVICE damping_strength(damped_matrix const& m, basis_message message,
                                     float* bases) noexcept
      : m_(m), message_(message), basis_(bases + m.basis) {
    double others = 1;
    for (std::int64_t k = 0; k < m.directions; ++k) others -= static_cast<double>(message.share(k));
    mean_share_ = (others > 0 ? others : 0) / static_cast<double>(m.columns - m.directions);
  }

  [[nodiscard]] SCAPE_HOST_DEVICE bool is_thin() const noexcept {
    return m_.rows < thin_side || m_.columns < thin_side;
  }

  //! Writes the bound of each direction's boosted update into the basis, whose directions must be
  //! decoded. `scales` is scratch memory, with two floats at each multiple of direction_group.
  template <class Team>
  SCAPE_HOST_COLD SCAPE_HOST_DEVICE void write_bounds(Team const& team, float* scales) const {
    auto const plain = [&](std::int64_t j) -> float& { return scales[j * direction_group]; };
    auto const damped = [&](std::int64_t j) -> float& { return scales[j * direction_group + 1]; };
    // A column's gradient has the mean energy, and its part of each sharp direction's excess.
    team.each(m_.columns, [&](std::int64_t j) {
      plain(j) = damped(j) = static_cast<float>(larger(mean_share_, least_energy));
    });
    for (std::int64_t k = 0; k < m_.directions; ++k) {
      auto const before = excess(k, 1), after = excess(k, of_gradient(k));
      team.each(m_.columns, [&](std::int64_t j) {
        plain(j) = static_cast<float>(double{plain(j)} + exact_product(before, square(k, j)));
        damped(j) = static_cast<float>(double{damped(j)} + exact_product(after, square(k, j)));
      });
    }
    team.each(m_.columns, [&](std::int64_t j) {
      plain(j) = static_cast<float>(1 / std::sqrt(double{plain(j)}));
      damped(j) = static_cast<float>(1 / std::sqrt(double{damped(j)}));
    });
    auto const bearable = is_thin() ? 1 : bearable_pace;
    for (std::int64_t k = 0; k < m_.directions; ++k) {
      auto const step = [&](auto const& scale) {
        return team.sum(m_.columns,
                        [&](std::int64_t j) { return exact_product(square(k, j), scale(j)); });
      };
      auto const adamw = step(plain), ours = of_gradient(k) * step(damped);
      auto const most = larger(ours > 0 ? bearable * adamw / ours : 0, unboosted(k));
      team.each(1, [&](std::int64_t) { bound(k) = static_cast<float>(most); });
    }
    team.synchronize();
  }

  //! Returns the boost from which on every direction of a weight update is at its bound.
  [[nodiscard]] SCAPE_HOST_NOINLINE SCAPE_HOST_DEVICE double useful_boost() const noexcept {
    double most = 1;
    for (std::int64_t k = 0; k < m_.directions; ++k)
      most = larger(most, double{bound(k)} / unboosted(k));
    return most;
  }

  //! Writes the shrink factors for gradients and weight updates into the basis.
  template <class Team>
  SCAPE_HOST_NOINLINE SCAPE_HOST_DEVICE void write_shrinks(Team const& team, float boost) const {
    auto* const shrinks = basis_ + m_.shape().shrinks();
    team.each(m_.directions, [&](std::int64_t k) {
      auto const boosted = exact_product(boost, static_cast<float>(unboosted(k)));
      shrinks[k] = static_cast<float>(1 - of_gradient(k));
      shrinks[max_damping + k] = static_cast<float>(1 - smaller(boosted, double{bound(k)}));
    });
  }

 private:
  //! Damping keeps at least this fraction of the component along each direction. Otherwise a matrix
  //! with low-rank gradients would not learn.
  static constexpr double least_kept = 1.0 / 32;
  //! Weight updates are normally damped less than gradients. A matrix with fewer rows or columns
  //! than this, such as a LoRA factor, has too few directions for that, and damps both equally.
  static constexpr std::int64_t thin_side = 32;
  //! This share keeps the scale of a column without gradients finite.
  static constexpr double least_energy = 0x1p-60;
  //! A sparse, delayed update bears this fraction of AdamW's pace. At the whole pace, pretrained
  //! language models overshoot, mostly in the rows of rare tokens. A thin matrix gets the whole
  //! pace, because most of what it learns lies in its damped directions.
  static constexpr double bearable_pace = 0.5;

  [[nodiscard]] SCAPE_HOST_NOINLINE SCAPE_HOST_DEVICE double of_gradient(
      std::int64_t k) const noexcept {
    auto const share = static_cast<double>(message_.share(k));
    auto const ratio = share > mean_share_ ? std::sqrt(mean_share_ / share) : 1;
    return m_.boost.fade.faded(larger(ratio, least_kept));
  }
  //! Returns the fraction of direction k that a weight update keeps at a boost of 1.
  [[nodiscard]] SCAPE_HOST_NOINLINE SCAPE_HOST_DEVICE double unboosted(
      std::int64_t k) const noexcept {
    auto const kept = of_gradient(k);
    return is_thin() ? kept : std::sqrt(kept * std::sqrt(kept));
  }
  //! Returns how far direction k's share exceeds the mean, in a gradient that keeps `kept` of it.
  [[nodiscard]] SCAPE_HOST_DEVICE float excess(std::int64_t k, double kept) const noexcept {
    auto const share = exact_product(message_.share(k), static_cast<float>(kept * kept));
    return static_cast<float>(larger(share - mean_share_, 0));
  }
  [[nodiscard]] SCAPE_HOST_DEVICE float square(std::int64_t k, std::int64_t j) const noexcept {
    auto const u = basis_[k * m_.shape().stride() + j];
    return u * u;
  }
  [[nodiscard]] SCAPE_HOST_DEVICE float& bound(std::int64_t k) const noexcept {
    return basis_[m_.shape().bounds() + k];
  }

  damped_matrix const& m_;
  basis_message message_;
  float* basis_;
  double mean_share_;  //!< The mean share of the directions that are not in the basis.
};

}  // namespace scape::detail
