// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The arithmetic of adding gradients to the residual. host/accumulate.hpp and cuda/accumulate.cuh
//! have the passes.

#include <cstddef>
#include <cstdint>
#include <type_traits>

#include <scape/config.hpp>
#include <scape/detail/arithmetic/step_state.hpp>
#include <scape/wire.hpp>

namespace scape::detail {

inline constexpr std::uint32_t first_scrambler = 0x21f0aaadU, second_scrambler = 0x735a2d97U;

SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE std::uint32_t scrambled(std::uint32_t x) noexcept {
  x = (x ^ x >> 16) * first_scrambler;
  return (x ^ x >> 15) * second_scrambler;
}

//! Stochastic rounding, without which a bfloat16 sum would lose small steady terms. The noise is a
//! hash of step, rank, `draw` and element, so all backends and replayed graphs agree.
struct rounding_noise {
  step_state const* state;
  int rank;
  int draw;            //!< Distinguishes several additions to the same element within one step.
  std::int64_t first;  //!< The offset in the model of the first element that is rounded.

  [[nodiscard]] SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE std::uint32_t seed() const noexcept {
    auto const call = static_cast<std::uint32_t>(state->steps + state->skipped_steps);
    auto const of_rank = scrambled(scrambled(call + 1) + static_cast<std::uint32_t>(rank));
    return scrambled(of_rank + static_cast<std::uint32_t>(draw)) +
           static_cast<std::uint32_t>(first);
  }
};

//! Converts `sum` to T, with stochastic rounding if T is bfloat16. `counter` is
//! rounding_noise::seed() plus the element's index.
template <class T>
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE T rounded_sum(float sum, std::uint32_t counter) noexcept {
  if constexpr (std::is_same_v<T, float>) {
    return sum;
  } else {
    // The largest finite bfloat16. Values from here on get no noise, which could round them to Inf.
    constexpr std::uint32_t largest = 0x7f7f0000U;
    auto const noise = magnitude_bits(sum) < largest ? scrambled(counter) >> 16 : 0U;
    T result;
    result.bits = static_cast<std::uint16_t>((bit_cast<std::uint32_t>(sum) + noise) >> 16);
    return result;
  }
}

//! sums += terms, for a tensor or its part in one bucket. Pointers are to the context's memory.
template <class From>
struct addition {
  From const* terms;
  std::byte* sums;
  std::int64_t length;
  std::uint32_t first;  //!< `first` and `draw` seed the stochastic rounding: see rounding_noise.
  int draw;
  std::uint16_t verdict;    //!< The index of this gradient's entry in accumulation::verdicts.
  bool overwrites = false;  //!< Whether to overwrite `sums` instead of adding to them.
};

//! The settings that all additions in one call of accumulate() share.
struct accumulation {
  step_state const* state;
  int rank;
  //! Each gradient's scale factor and whether it is dropped. If null, all terms are added unscaled.
  gradient_verdict const* verdicts;
  bool to_float;  //!< Whether the sums are floats. Otherwise they are bfloat16.

  template <class From>
  [[nodiscard]] SCAPE_HOST_DEVICE gradient_verdict verdict(addition<From> const& a) const noexcept {
    return verdicts == nullptr ? gradient_verdict{1, false} : verdicts[a.verdict];
  }
  template <class From>
  [[nodiscard]] SCAPE_HOST_DEVICE std::uint32_t seed(addition<From> const& a) const noexcept {
    return rounding_noise{state, rank, a.draw, a.first}.seed();
  }
};

//! Returns sum + c * term, rounded to `To` by rounded_sum() with the noise of `counter`.
template <class From, class To>
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE To add_scaled(float c, From term, To sum,
                                                    std::uint32_t counter) noexcept {
  return rounded_sum<To>(fmadd(c, static_cast<float>(term), static_cast<float>(sum)), counter);
}

//! A callback for for_each_selected() that adds the r-th packed value to the r-th selected element.
template <class To>
struct add_selected {
  float const* packed;
  To* to;
  rounding_noise noise;
  SCAPE_HOST_DEVICE void operator()(std::int64_t element, std::int64_t r) const noexcept {
    to[element] = rounded_sum<To>(packed[r] + static_cast<float>(to[element]),
                                  noise.seed() + static_cast<std::uint32_t>(element));
  }
};

}  // namespace scape::detail
