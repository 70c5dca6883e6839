// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/detail/arithmetic/mask_code.hpp>
#include <scape/detail/host/mask_codec.hpp>

#include "support/raises.hpp"
#include "support/rank_data.hpp"

namespace scape::testing {
namespace {

using detail::mask_code;

//! k of n bits; `seed` 0: the first ones, 1: the last ones, others at random.
std::vector<mask_word> some_mask(std::int64_t n, std::int64_t k, std::uint64_t seed) {
  std::vector<std::int64_t> order(at(n));
  for (std::int64_t i = 0; i < n; ++i) order[at(i)] = seed == 1 ? n - 1 - i : i;
  if (seed > 1) std::ranges::sort(order, {}, [&](auto i) { return scramble(seed, at(i)); });
  std::vector<mask_word> mask(at(mask_words(n)) + 1);  // blocks of short shards are longer
  for (auto const i : std::span(order).first(at(k))) mask[at(i / 64)] |= mask_word{1} << (i % 64);
  return mask;
}

TEST_CASE("every mask comes back from its code") {
  for (std::int64_t const n : {1, 2, 63, 64, 65, 1000, 4097}) {
    for (std::int64_t const k :
         {std::int64_t{0}, std::int64_t{1}, n / 100, n / 10, n / 2, n - 1, n}) {
      for (std::uint64_t const seed : {0U, 1U, 2U, 3U}) {
        auto const mask = some_mask(n, k, seed);
        mask_code const code(n, k);
        std::vector<mask_word> words(at(code.words()), 7), back(mask.size(), 7);
        detail::encode_mask("test", {}, mask, code, words);
        detail::decode_mask("test", {}, words, code, back, 0);
        REQUIRE(back == mask);
      }
    }
  }
}

TEST_CASE("a code has about k (2 + log2(n / k)) bits, and never more than the mask") {
  constexpr std::int64_t n = 1 << 20;
  for (double const density : {0.0001, 0.001, 0.01, 0.04, 0.1, 0.3, 0.5, 0.9}) {
    auto const k = static_cast<std::int64_t>(density * n);
    auto const bits = static_cast<double>(64 * mask_code(n, k).words());
    CHECK(bits <= std::min<double>(n, static_cast<double>(k) * (2 + std::log2(1 / density))) + 192);
  }
  CHECK(mask_code(n, 0).words() == 0);
  CHECK(mask_code(n, n).words() == 0);
}

TEST_CASE("words that are no mask's code are a peer's mistake") {
  mask_code const code(1000, 10);
  std::vector<mask_word> mask(16);
  for (auto const rubbish : {mask_word{0}, ~mask_word{0}}) {
    std::vector<mask_word> const words(at(code.words()), rubbish);
    CHECK(names_peer(3,
                     [&] {
                       detail::decode_mask({"test", 0, 4}, {}, words, code, mask, 3);
                     },
                     {"damaged"}));
  }
}

}  // namespace
}  // namespace scape::testing
