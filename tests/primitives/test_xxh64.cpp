// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>

#include <array>
#include <cstddef>
#include <cstdint>
#include <set>
#include <span>
#include <string_view>
#include <vector>

#include <scape/detail/base/xxh64.hpp>

namespace {

std::uint64_t hash_of(std::span<std::byte const> bytes) {
  scape::detail::xxh64 hash;
  hash.add(bytes);
  return hash.value();
}
std::uint64_t hash_of(std::string_view text) { return hash_of(std::as_bytes(std::span(text))); }

// 0, 1, ... 250, 0, 1, ...
std::vector<std::byte> counted(std::size_t length) {
  std::vector<std::byte> bytes(length);
  for (std::size_t i = 0; i < length; ++i) bytes[i] = static_cast<std::byte>(i % 251);
  return bytes;
}

TEST_CASE("the hash is XXH64: values of the xxHash library") {
  CHECK(hash_of("") == 0xef46db3751d8e999);
  CHECK(hash_of("a") == 0xd24ec4f1a98c6e5b);
  CHECK(hash_of("abc") == 0x44bc2cf5ad770999);
  CHECK(hash_of("message digest") == 0x066ed728fceeb3be);
  CHECK(hash_of(counted(31)) == 0xc346d2b59b4d8ee1);
  CHECK(hash_of(counted(32)) == 0xcbf59c5116ff32b4);
  CHECK(hash_of(counted(33)) == 0x0c535d1acafb8ead);
  CHECK(hash_of(counted(1000)) == 0xf306f04aa88b54d3);
}

TEST_CASE("where the pieces end makes no difference") {
  auto const bytes = counted(200);
  for (std::size_t first = 0; first <= 100; ++first) {
    for (std::size_t second = 0; second <= 100; second += 7) {
      scape::detail::xxh64 hash;
      hash.add(std::span(bytes).first(first));
      hash.add(std::span(bytes).subspan(first, second));
      hash.add(std::span(bytes).subspan(first + second));
      REQUIRE(hash.value() == hash_of(bytes));
    }
  }
}

TEST_CASE("one or two flipped bits, the highest of words too, always change the hash") {
  std::array<std::uint64_t, 12> words = {};
  std::set<std::uint64_t> hashes = {hash_of(std::as_bytes(std::span(words)))};
  std::size_t variants = 1;
  for (std::size_t a = 0; a < 64 * words.size(); ++a) {
    for (auto b = a; b < 64 * words.size(); b += b % 64 == 63 ? 64 : 1) {
      words = {};
      words[a / 64] ^= std::uint64_t{1} << (a % 64);
      if (b != a) words[b / 64] ^= std::uint64_t{1} << (b % 64);
      hashes.insert(hash_of(std::as_bytes(std::span(words))));
      ++variants;
    }
  }
  CHECK(hashes.size() == variants);
}

}  // namespace
