// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Adds one tensor's gradient to the residual, for host and CUDA.

#include <algorithm>
#include <cstdint>
#include <type_traits>

#include <scape/config.hpp>
#include <scape/detail/base/backend.hpp>
#include <scape/detail/base/element_pack.hpp>
#include <scape/detail/message/residual.hpp>
#include <scape/detail/update/step_state.hpp>
#include <scape/error.hpp>
#include <scape/float16.hpp>
#include <scape/span.hpp>

namespace scape::detail {

SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE std::uint32_t scrambled(std::uint32_t x) noexcept {
  x = (x ^ x >> 16) * 0x21f0aaadU;
  return (x ^ x >> 15) * 0x735a2d97U;
}

//! Stochastic rounding, without which a bfloat16 sum would lose small steady terms. The noise is a
//! hash of step, rank, `draw` and element, so all backends and replayed graphs agree.
struct rounding_noise {
  step_state const* state;
  int rank;
  int draw;            //!< tells the additions to an element within a step apart
  std::int64_t first;  //!< the element that has index 0

  [[nodiscard]] SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE std::uint32_t seed() const noexcept {
    auto const call = static_cast<std::uint32_t>(state->steps + state->skipped_steps);
    auto const of_rank = scrambled(scrambled(call + 1) + static_cast<std::uint32_t>(rank));
    return scrambled(of_rank + static_cast<std::uint32_t>(draw)) +
           static_cast<std::uint32_t>(first);
  }
};

//! `counter` is rounding_noise::seed() plus the element's index.
template <class T>
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE T rounded_sum(float sum, std::uint32_t counter) noexcept {
  if constexpr (std::is_same_v<T, float>) {
    return sum;
  } else {
    constexpr std::uint32_t largest = 0x7f7f0000U;  // beyond it, noise could make an infinity
    auto const noise = magnitude_bits(sum) < largest ? scrambled(counter) >> 16 : 0U;
    T result;
    result.bits = static_cast<std::uint16_t>((bit_cast<std::uint32_t>(sum) + noise) >> 16);
    return result;
  }
}

//! Pointers are to the context's memory.
struct addition {
  rounding_noise noise;
  float const* factor = nullptr;  //!< null: 1
  bool const* skip = nullptr;     //!< nothing is written if this points to true
  bool overwrites = false;        //!< the sums count as zeros
};

//! to += factor * from, `Width` elements per index. Both pointers are aligned to that many.
template <class From, class To, int Width>
struct add_scaled {
  From const* from;
  To* to;
  addition how;

  SCAPE_HOST_DEVICE void operator()(std::int64_t i) const noexcept {
    auto const c = how.factor == nullptr ? 1.0F : *how.factor;
    auto const counter = how.noise.seed() + static_cast<std::uint32_t>(i * Width);
    auto const terms = reinterpret_cast<element_pack<From, Width> const*>(from)[i];
    element_pack<To, Width> sums = {};
    if (!how.overwrites) sums = reinterpret_cast<element_pack<To, Width>*>(to)[i];
    for (unsigned j = 0; j < unsigned{Width}; ++j)
      sums.values[j] = added(c, terms.values[j], sums.values[j], counter + j);
    reinterpret_cast<element_pack<To, Width>*>(to)[i] = sums;
  }
  void run_range(std::int64_t first, std::int64_t last) const noexcept {
    auto const c = how.factor == nullptr ? 1.0F : *how.factor;
    auto const seed = how.noise.seed();
    From const* SCAPE_RESTRICT const terms = from;
    To* SCAPE_RESTRICT const sums = to;
    if (how.overwrites) std::fill(sums + first * Width, sums + last * Width, To{});
    for (auto i = first * Width; i < last * Width; ++i)
      sums[i] = added(c, terms[i], sums[i], seed + static_cast<std::uint32_t>(i));
  }

 private:
  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE static To added(float c, From term, To sum,
                                                        std::uint32_t counter) noexcept {
    return rounded_sum<To>(fmadd(c, static_cast<float>(term), static_cast<float>(sum)), counter);
  }
};

//! Runs add_scaled on n elements. On a stream it takes vector loads
//! where both arrays are aligned for them.
template <class Context, class From>
void accumulate(caller who, Context const& ctx, From const* from, residual_pointer sums,
                std::int64_t n, addition how) {
  sums.visit([&]<class To>(To* to) {
    std::int64_t done = 0;
    if constexpr (uses_device_memory<Context>) {
      constexpr int width = sizeof(From) == 2 && sizeof(To) == 2 ? 8 : 4;
      bool const aligned = reinterpret_cast<std::uintptr_t>(from) % (width * sizeof(From)) == 0 &&
                           reinterpret_cast<std::uintptr_t>(to) % (width * sizeof(To)) == 0;
      done = aligned ? n / width * width : 0;
      runtime<Context>::for_each_index(who, ctx, done / width,
                                       add_scaled<From, To, width>{from, to, how}, how.skip);
    }
    how.noise.first += done;
    runtime<Context>::for_each_index(
        who, ctx, n - done, add_scaled<From, To, 1>{from + done, to + done, how}, how.skip);
  });
}

//! For for_each_selected(): adds packed values to their elements.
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
