// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Deterministic reductions on the host: ranks are combined in rank order, and 16-bit floats are
//! accumulated in float and rounded once.

#include <algorithm>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <type_traits>

#include <scape/config.hpp>
#include <scape/float16.hpp>

namespace scape::detail {

template <class T>
using accumulator_t = std::conditional_t<is_16_bit_float<T>, float, T>;

//! Lists the reductions that host communicators support: any stateless operator on
//! accumulator_t<T>.
struct host_reductions {
  template <class T, class Op>
  static constexpr bool supports =
      (std::default_initializable<T> && std::is_empty_v<Op> && std::default_initializable<Op> &&
       std::is_invocable_r_v<accumulator_t<T>, Op const&, accumulator_t<T>, accumulator_t<T>>);
};

//! Reduces elements [begin, end) of the arrays source(0) ... source(ranks - 1), one cache-sized
//! block at a time. `store(i, block, n)` receives the results for elements i ... i + n - 1, and may
//! overwrite those elements of the sources.
template <class T, class Op, class Source, class Store>
void ordered_fold(std::size_t ranks, Source const& source, std::int64_t begin, std::int64_t end,
                  Store const& store) noexcept {
  using accumulator = accumulator_t<T>;
  constexpr auto block = std::max<std::int64_t>(4096 / sizeof(accumulator), 1);
  accumulator sums[block];
  for (auto first = begin; first < end; first += block) {
    auto const n = std::min(block, end - first);
    auto const* from = reinterpret_cast<T const*>(source(0)) + first;
    for (std::int64_t i = 0; i < n; ++i) sums[i] = static_cast<accumulator>(from[i]);
    for (std::size_t r = 1; r < ranks; ++r) {
      from = reinterpret_cast<T const*>(source(r)) + first;
      for (std::int64_t i = 0; i < n; ++i) {
        sums[i] = static_cast<accumulator>(Op{}(sums[i], static_cast<accumulator>(from[i])));
      }
    }
    store(first, static_cast<accumulator const*>(sums), n);
  }
}

//! Rounds n accumulators into the elements of `recv` from `at` on.
template <class T, class A>
void store_elements(std::byte* recv, std::int64_t at, A const* SCAPE_RESTRICT from,
                    std::int64_t n) noexcept {
  T* SCAPE_RESTRICT to = reinterpret_cast<T*>(recv) + at;
  for (std::int64_t i = 0; i < n; ++i) to[i] = static_cast<T>(from[i]);
}

}  // namespace scape::detail
