// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Adds gradients to the residual on the host.

#include <algorithm>
#include <cstdint>
#include <span>
#include <type_traits>

#include <scape/context/host.hpp>
#include <scape/detail/arithmetic/accumulate.hpp>
#include <scape/detail/arithmetic/residual.hpp>
#include <scape/detail/host/stochastic_rounding.hpp>
#include <scape/error.hpp>

namespace scape::detail {

template <class From, class To>
void add_run(float c, From const* SCAPE_RESTRICT terms, To* SCAPE_RESTRICT sums, std::int64_t n,
             std::uint32_t seed) noexcept {
  std::int64_t i = 0;
  if constexpr (std::is_same_v<From, float> && std::is_same_v<To, bfloat16>)
    i = simd::round_leading<true>(c, terms, sums, n, seed);
  for (; i < n; ++i)
    sums[i] = add_scaled(c, terms[i], sums[i], seed + static_cast<std::uint32_t>(i));
}

//! Adds each gradient tensor, scaled as `how` prescribes, to its range of the error-feedback
//! residual. The destination ranges must not overlap.
template <class From>
void accumulate(caller, host_context const& ctx, std::span<addition<From> const> additions,
                accumulation const& how) {
  for (auto const& a : additions) {
    auto const verdict = how.verdict(a);
    if (verdict.dropped) continue;
    residual_pointer{a.sums, how.to_float}.visit([&]<class To>(To* sums) {
      ctx.parallel(a.length, [&](int part, int parts) {
        auto const [first, last] = part_of(a.length, part, parts);
        if (a.overwrites) std::fill(sums + first, sums + last, To{});
        add_run(verdict.coefficient, a.terms + first, sums + first, last - first,
                how.seed(a) + static_cast<std::uint32_t>(first));
      });
    });
  }
}

}  // namespace scape::detail
