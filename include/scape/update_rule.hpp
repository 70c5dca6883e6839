// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What an update rule is: a recipe for one coordinate, compiled for host and device.

#include <cmath>
#include <concepts>
#include <cstdint>
#include <string_view>

#include <scape/config.hpp>

namespace scape {

namespace detail {

//! x to the n-th, by products alone: the same bits on every backend.
SCAPE_HOST_DEVICE inline double power(double x, std::int64_t n) noexcept {
  double result = 1;
  for (; n > 0; n /= 2) {
    if (n % 2 == 1) result *= x;
    x *= x;
  }
  return result;
}

//! 1 - beta^t, without the rounding of beta^t where that is near 1.
SCAPE_HOST_DEVICE inline double one_minus_power(float beta, std::int64_t t) noexcept {
  auto const b = static_cast<double>(beta);
  return std::fma(-power(b, t / 2), power(b, t - t / 2), 1.0);
}

}  // namespace detail

//! which ? yes : no, with both computed. Of the operator compilers make branches around arithmetic,
//! and loops with these do not vectorise.
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE float select(bool which, float yes, float no) noexcept {
  auto const mask = 0U - static_cast<std::uint32_t>(which);
  return detail::bit_cast<float>((detail::bit_cast<std::uint32_t>(yes) & mask) |
                                 (detail::bit_cast<std::uint32_t>(no) & ~mask));
}

namespace detail {

//! x, or the nearest number whose magnitude is not more than `most`.
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE float within(float x, float most) noexcept {
  return select(x > most, most, select(x < -most, -most, x));
}
//! Of one coordinate, as a rule gets it. The square of a longer one may be no float.
inline constexpr float largest_gradient = 0x1p63F;

//! The decay of the first moment in a step that does not send its coordinate. With damping it is
//! slow, or a beta1 of 0.9 would leave little momentum after a wait of ten steps.
SCAPE_HOST_DEVICE constexpr float idle_beta1(float beta1, bool damped) noexcept {
  constexpr float least = 0.97F;
  return damped && beta1 < least ? least : beta1;
}
//! The second moment must outlast that momentum, or a rare gradient would move its weight for ever.
inline constexpr float damped_idle_weight = 0.01F;

}  // namespace detail

//! Square root of 0 or a normal x > 0, to about one unit in the last place, with the same bits on
//! every backend. Loops over it vectorise; those over std::sqrt, which may set errno, need a
//! compiler flag for it.
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE float square_root(float x) noexcept {
  // Goldschmidt's method, from a guess by the exponent: half becomes 1 / (2 sqrt(x)).
  auto const inverse =
      detail::bit_cast<float>(0x5f375a86U - (detail::bit_cast<std::uint32_t>(x) >> 1));
  auto root = x * inverse, half = 0.5F * inverse;
  auto rest = detail::fmadd(-root, half, 0.5F);
  root = detail::fmadd(root, rest, root);
  half = detail::fmadd(half, rest, half);
  rest = detail::fmadd(-root, half, 0.5F);  // again; a loop in here would keep gcc from vectors
  root = detail::fmadd(root, rest, root);
  half = detail::fmadd(half, rest, half);
  return detail::fmadd(half, detail::fmadd(-root, root, x), root);
}

//! How much of a running mean with decay `beta` is new after tau steps: 1 - beta^tau.
class decay {
 public:
  decay() = default;
  SCAPE_HOST_NOINLINE SCAPE_HOST_DEVICE explicit decay(float beta) noexcept {
    for (int i = 0; i < 256; ++i) {
      ones_[i] = static_cast<float>(detail::one_minus_power(beta, i));
      hundreds_[i] = static_cast<float>(detail::one_minus_power(beta, 256 * std::int64_t{i}));
    }
  }
  //! The mean decays by `beta` in one of the tau steps, and by `idle` >= beta in the others.
  SCAPE_HOST_DEVICE decay(float beta, float idle) noexcept : decay(idle) {
    for (int i = 1; beta != idle && i < 256; ++i) {
      auto const waited = detail::power(static_cast<double>(idle), i - 1);
      ones_[i] = static_cast<float>(std::fma(-static_cast<double>(beta), waited, 1.0));
    }
  }
  //! tau is an integer from 0 to 65535.
  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE float after(float tau) const noexcept {
    auto const steps = static_cast<std::int32_t>(tau);
    auto const fresh = ones_[steps & 255];
    return detail::fmadd(1 - fresh, hundreds_[steps >> 8], fresh);
  }

 private:
  float ones_[256] = {};
  float hundreds_[256] = {};  // of 256 steps each
};

//! The scalars of a step, the same for all coordinates.
struct rule_scalars {
  float beta1 = 0;
  float beta2 = 0;
  float epsilon = 0;
  float inverse_one_minus_beta1 = 0;
  float largest_sum = 0;        //!< in `update`, so that moments have finite squares
  float own_share = 1;          //!< 1 / ranks
  float first_correction = 1;   //!< 1 / (1 - beta1^t), t steps taken
  float second_correction = 1;  //!< 1 / sqrt(1 - beta2^t)
  decay first_decay = {};       //!< with damping, slower in all of the tau steps but one
  decay second_decay = {};
  bool damped = false;  //!< the optimizer has damping
  //! Bounds how much of the second moment is replaced per step in which a coordinate waits.
  float idle_weight = 1;
  //! With damping, (1 - beta1^t) / t. A value that covers tau steps gets at least tau times this
  //! weight in the first moment, as in a plain mean. That matters only in the first steps.
  float least_weight = 0;

  rule_scalars() = default;
  SCAPE_HOST_DEVICE rule_scalars(float first_beta, float second_beta, float eps,
                                 bool with_damping = false) noexcept
      : beta1(first_beta),
        beta2(second_beta),
        epsilon(eps),
        inverse_one_minus_beta1(static_cast<float>(1 / (1 - static_cast<double>(first_beta)))),
        largest_sum((1 - first_beta) * detail::largest_gradient),
        first_decay(first_beta, detail::idle_beta1(first_beta, with_damping)),
        second_decay(second_beta),
        damped(with_damping),
        idle_weight(with_damping ? detail::damped_idle_weight : 1) {}
  //! For the t-th step, from 1 on.
  SCAPE_HOST_NOINLINE SCAPE_HOST_DEVICE void correct(std::int64_t t) noexcept {
    auto const first = detail::one_minus_power(beta1, t);
    first_correction = static_cast<float>(1 / first);
    auto const second = detail::one_minus_power(beta2, t);
    second_correction = static_cast<float>(1 / std::sqrt(second));
    if (damped) {  // a mean over more than half of the run would still be biased towards 0
      auto const early = static_cast<float>(2 / static_cast<double>(t));
      idle_weight = early > detail::damped_idle_weight ? early : detail::damped_idle_weight;
      least_weight = static_cast<float>(first / static_cast<double>(t));
    }
  }
};

//! What a schedule sets in every step, for a parameter group.
struct group_arguments {
  float lr = 1e-3F;
  float weight_decay = 0;
  //! A weight after tau steps of weight decay, which never crosses 0.
  [[nodiscard]] SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE float decayed(float w, float tau) const {
    auto const share = lr * weight_decay * tau;
    // GCC 12 crashes on Arm with SVE if the negation is inside the select.
    return detail::fmadd(-select(share < 1, share, 1.0F), w, w);
  }
};

//! A rule has two functions of one coordinate:
//!
//!     static void update(rule_scalars const&, group_arguments const&, float u, float tau,
//!                        float& m, float& v, float& w);
//!     static float score(rule_scalars const&, float m, float e, float age);
//!
//! `update` is called when its values arrive, tau >= 1 steps after it was last sent: u is the mean
//! over the ranks of (1 - beta1) times the sum of these steps' gradients. `score` says how much it
//! is worth sending, by magnitude: e is what its owner has not sent, `age` the steps since it was.
//! With `scores_before_send`, e has the current step's gradient and nothing was taken out of it.
//! Neither may throw. See docs/cpp/extending.md.
//!
//! With damping, the step applies decoupled weight decay to matrices, and `update` gets a
//! weight_decay of 0 for them. A rule that uses the decay otherwise, such as for an L2 penalty,
//! declares `static constexpr bool applies_weight_decay = true`. It then gets the decay for all
//! tensors, and the step applies none. The optimizer warns of such a rule unless it declares either
//! value.
template <class R>
concept update_rule = requires(rule_scalars const& c, group_arguments const& g, float x,
                               float& out) {
  { R::name } -> std::convertible_to<std::string_view>;
  { R::keeps_second_moment } -> std::convertible_to<bool>;
  { R::scores_before_send } -> std::convertible_to<bool>;
  { R::update(c, g, x, x, out, out, out) } -> std::same_as<void>;
  { R::score(c, x, x, x) } -> std::same_as<float>;
  // No step calls observe(), so a rule that relies on it would train wrongly.
  requires !requires { R::observe(c, x, out); };
};

//! Adds bounded staleness to Rule: the top-k first takes the coordinates that have waited
//! 1.5 / density steps, oldest first, and every step counts towards tau. Rule::scores_before_send
//! must be false. adamw and adams already have the bound. docs/update.md states the longest wait.
template <update_rule Rule>
struct with_bounded_staleness : Rule {
  static constexpr bool bounds_staleness = true;
};

namespace detail {

template <class R>
concept bounded_rule = update_rule<R> && R::bounds_staleness;

template <class R>
concept declares_weight_decay = requires {
  R::applies_weight_decay;
};
template <class R>
concept decaying_rule = update_rule<R> && R::applies_weight_decay;

}  // namespace detail
}  // namespace scape
