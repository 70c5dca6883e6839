// SPDX-License-Identifier: Apache-2.0
//! @file
//! The vector and portable inner loops of the host passes, each against its scalar definition.

#include <doctest/doctest.h>

#include <algorithm>
#include <bit>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/detail/arithmetic/block_mask.hpp>
#include <scape/detail/host/mask_codec.hpp>
#include <scape/detail/host/simd.hpp>
#include <scape/detail/host/sparse_residual.hpp>
#include <scape/detail/host/windows.hpp>
#include <scape/float16.hpp>
#include <scape/partitioned_topk_mask.hpp>

#include "support/rank_data.hpp"

namespace scape::testing {
namespace {

namespace portable = detail::portable;
namespace simd = detail::simd;

struct random_mask {
  std::vector<mask_word> words;
  std::vector<std::int64_t> indices;

  random_mask(std::int64_t n, double density, int block_length = 1) : words(at(mask_words(n))) {
    for (std::int64_t i = 0; i < n; ++i) {
      if (uniform(1, 0, n, i / block_length) >= density) continue;
      words[at(i / 64)] |= mask_word{1} << (i % 64);
      indices.push_back(i);
    }
  }
};

TEST_CASE("list_bits lists the set bits in order") {
  for (auto* const list_bits : {portable::list_bits, simd::list_bits}) {
    for (std::int64_t const n : {1, 64, 256, 257, 511, 512}) {
      for (double const density : {0.0, 0.01, 0.1, 0.5, 0.95, 1.0}) {
        random_mask const mask(n, density);
        std::vector<std::uint16_t> list(mask.indices.size() + detail::vector_lanes);
        list_bits(mask.words, list.data());
        REQUIRE(std::equal(mask.indices.begin(), mask.indices.end(), list.begin()));
      }
    }
  }
}

TEST_CASE("compress and expand_add move the selected floats, and keep the bits of the others") {
  constexpr auto n = detail::window_length;
  for (double const density : {0.0, 0.01, 0.1, 0.5, 0.95, 1.0}) {
    random_mask const mask(n, density);
    std::vector<float> dense(at(n), -0.0F), selected, terms;
    dense[7] = std::bit_cast<float>(0x7f800001U);  // an addition would quiet it
    for (auto const i : mask.indices) {
      selected.push_back(dense[at(i)] = static_cast<float>(i));
      terms.push_back(static_cast<float>(terms.size()) + 0.5F);
    }
    auto sums = dense;
    for (std::size_t r = 0; r < terms.size(); ++r) sums[at(mask.indices[r])] += terms[r];
    terms.resize(terms.size() + detail::vector_lanes, 1);

    for (auto* const compress : {portable::compress, simd::compress}) {
      std::vector<float> packed(terms.size());
      compress(mask.words.data(), dense.data(), packed.data());
      packed.resize(selected.size());
      CHECK(same_bits(packed, selected));
    }
    for (auto* const expand_add : {portable::expand_add, simd::expand_add}) {
      auto got = dense;
      expand_add(mask.words.data(), terms.data(), got.data());
      CHECK(same_bits(got, sums));
    }
  }
}

TEST_CASE_TEMPLATE("a sparse residual is 0 outside its mask, by element and by word", T, float,
                   bfloat16) {
  constexpr std::int64_t n = 2048;
  for (double const density : {0.0, 0.01, 0.2, 1.0}) {
    random_mask const mask(n, density);
    std::vector<T> packed(mask.indices.size());  // without padding, so that ASan sees an overread
    std::vector<float> dense(at(n)), by_element, by_word;
    for (std::size_t r = 0; r < packed.size(); ++r)
      packed[r] = T(dense[at(mask.indices[r])] = -static_cast<float>(r % 200));
    std::vector<std::int64_t> before(mask.words.size());
    detail::sparse_residual<T> const residual(mask.words.data(), packed.data(), before);
    for (std::int64_t i = 0; i < n; ++i) {
      by_element.push_back(residual(i));
      by_word.push_back(residual.for_word(std::min(i - i % 24, n - 64))(i));
    }
    CHECK(same_bits(by_element, dense));
    CHECK(same_bits(by_word, dense));
  }
}

TEST_CASE("bits_above compares every lane") {
  alignas(64) std::int32_t values[64];
  for (int l = 0; l < 64; ++l) values[l] = l * 37 % 64;
  for (int least = -1; least < 64; ++least) {
    REQUIRE(std::popcount(portable::bits_above(values, least)) == 63 - least);
    REQUIRE(simd::bits_above(values, least) == portable::bits_above(values, least));
  }
}

TEST_CASE("sum_octets adds pairs of neighbours") {
  std::vector<float> terms(64), want(8), got(8);
  for (int l = 0; l < 64; ++l) terms[at(l)] = normal(1, 0, 0, l);
  for (std::size_t b = 0; b < 8; ++b) {
    auto const* const x = &terms[8 * b];
    want[b] = ((x[0] + x[1]) + (x[2] + x[3])) + ((x[4] + x[5]) + (x[6] + x[7]));
  }
  portable::sum_octets(terms.data(), got.data());
  CHECK(same_bits(got, want));
  std::ranges::fill(got, 0.0F);
  simd::sum_octets(terms.data(), got.data());
  CHECK(same_bits(got, want));
}

//! Values with exponent fields up to `exponent`, some of them ties, padded with NaN.
std::vector<float> values_below(std::uint32_t exponent, std::int64_t count) {
  std::vector<float> values(at(detail::padded_lanes(count)), std::bit_cast<float>(0xffffffffU));
  for (std::size_t i = 0; i < at(count); ++i) {
    auto const random = static_cast<std::uint32_t>(scramble(exponent, i));
    auto const field = exponent - std::min(exponent, static_cast<std::uint32_t>(i % 37));
    auto const rest = random & (i % 3 == 0 ? 0x80700000U : 0x807fffffU);
    values[at(count) - 1 - i] = std::bit_cast<float>(field << 23 | rest);
  }
  return values;
}

template <class Code>
void check_codec(std::uint32_t exponent, std::int64_t count) {
  auto const values = values_below(exponent, count);
  auto const magnitude = [](float x) { return detail::magnitude_bits(x); };
  auto const scale = portable::scale_of<Code>(
      values.data(), count,
      magnitude(std::ranges::max(std::span(values).first(at(count)), {}, magnitude)));
  std::vector<std::uint8_t> codes(values.size() * Code::bits / 8);
  std::vector<float> decoded(values.size());
  for (std::size_t i = 0; i < at(count); ++i) {
    auto const code = Code::encode(values[i], scale);
    codes[i * Code::bits / 8] |= static_cast<std::uint8_t>(code << i * Code::bits % 8);
    decoded[i] = Code::decode(code, scale);
  }
  for (auto* const quantize : {&portable::quantize<Code>, &simd::quantize<Code>}) {
    std::vector<std::uint8_t> got(codes.size(), 0xff);
    std::vector<float> sent(values.size(), 1);
    REQUIRE(quantize(values.data(), count, got.data(), sent.data()) == scale);
    REQUIRE(got == codes);
    REQUIRE(same_bits(sent, decoded));
  }
  for (auto* const dequantize : {&portable::dequantize<Code>, &simd::dequantize<Code>}) {
    std::vector<float> got(values.size(), 1);
    dequantize(codes.data(), std::ssize(got), scale, got.data());
    REQUIRE(same_bits(got, decoded));
  }
}

TEST_CASE("quantization matches the scalar codes from denormals to NaN") {
  for (std::uint32_t exponent = 0; exponent < 256; ++exponent) {
    for (std::int64_t const count : {1, 8, 15, 16, 17, 51, 512}) {
      check_codec<detail::ternary_code>(exponent, count);
      check_codec<detail::float4_code>(exponent, count);
      check_codec<detail::float8_code>(exponent, count);
    }
  }
}

TEST_CASE("windows move exactly the selected elements, singly or in octets") {
  host_context const ctx;
  for (int const block_length : {1, 4, 8, 16}) {
    for (std::int64_t const n : {8, 520, 4099}) {
      for (double const density : {0.02, 0.3, 1.0}) {
        random_mask const mask(n, density, block_length);
        std::vector<std::int64_t> in(at(n)), out(at(n), -1), want = out, loaded;
        for (std::int64_t i = 0; i < n; ++i) in[at(i)] = i;
        for (auto const i : mask.indices) want[at(i)] = i;
        detail::windows(ctx, mask.words.data(), n).for_each([&](detail::window const& w) {
          if (block_length >= 8 && w.count > 0 && w.length % 8 == 0)
            CHECK(w.in_octets != w.dense());
          detail::window_values<std::int64_t> room;
          auto const* const values = w.load(in.data(), room);
          loaded.insert(loaded.end(), values, values + w.count);
          std::fill(room + w.count, room + w.lanes(), -2);  // padding must not be stored
          w.store(values, out.data());
        });
        REQUIRE(loaded == mask.indices);
        REQUIRE(out == want);
      }
    }
  }
}

TEST_CASE("the host writes the mask code that mask_code defines") {
  constexpr std::int64_t n = 30'001;
  for (double const density : {0.0005, 0.005, 0.03, 0.1, 0.2}) {
    random_mask const mask(n, density);
    detail::mask_code const code(n, std::ssize(mask.indices));
    REQUIRE(code.low > 0);
    std::vector<mask_word> want(at(code.words())), got(want.size(), 7);
    for (std::int64_t i = 0; i < code.bits; ++i) {
      code.add(i, mask.indices[at(i)], [&](std::uint64_t w, mask_word bits) { want[w] |= bits; });
    }
    detail::encode_mask("test", {}, mask.words, code, got);
    CHECK(got == want);
  }
}

TEST_CASE("blocks expand alike by ranges and by words") {
  constexpr std::int64_t shards = 3, block_words = 3, words = 19;
  random_mask const blocks(shards * block_words * 64, 0.5);
  for (int const length : {8, 16}) {
    std::vector<mask_word> want(shards * words), got(want.size(), 7);
    detail::expand_blocks expand{
        blocks.words.data(), block_words, want.data(), words, length, 3001};
    for (std::int64_t w = 0; w < shards * words; ++w) expand(w);
    expand.mask = got.data();
    expand.run_range(0, 25);
    expand.run_range(25, shards * words);
    CHECK(got == want);
  }
}

TEST_CASE("top-k samples first while its threshold jumps, and trusts the hint once it settles") {
  constexpr std::int64_t n = 1 << 16;
  layout const parameters(n, 1);
  host_buffer const scratch(partitioned_topk_mask_bytes(parameters));
  std::vector<mask_word> mask(at(mask_words(n)));
  topk_hint hint;
  auto const reads_at = [&](float scale) {
    std::int64_t reads = 0;
    auto const statistic = [&](std::int64_t i) {
      ++reads;
      return scale * static_cast<float>(i * 40'503 % n);
    };
    partitioned_topk_mask({scratch.bytes()}, parameters, parameters.plan(0.1), 0, statistic, mask,
                          {.hints = std::span(&hint, 1)});
    return reads;
  };
  reads_at(16);
  CHECK(reads_at(8) > 2 * n);
  for (float const scale : {4.0F, 2.0F, 1.0F, 1.0F}) CHECK(reads_at(scale) < n + n / 10);
  CHECK(reads_at(1) == n);
}

}  // namespace
}  // namespace scape::testing
