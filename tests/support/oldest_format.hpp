// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Rewrites a saved state's header, so that its bytes can be compared with those of a release.

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>
#include <string>

#include <scape/detail/base/xxh64.hpp>

namespace scape::testing {

//! Returns `saved` in format 6, or in format 7 for several buckets or a bfloat16 residual. Any
//! other state than one of format 22 without flags is returned as it is.
inline std::string in_oldest_format(std::string const& saved) {
  constexpr std::size_t word = 8, version_at = 8, ranks_at = 20, buckets_at = 52, flags_byte = 60;
  auto const begin = saved.find("scapeopt");  // A hierarchy's part header comes before it.
  auto record = saved.substr(begin);
  auto const number = [&](std::size_t byte) {
    std::uint64_t value = 0;
    std::memcpy(&value, &record.at(byte), word);
    return static_cast<std::size_t>(value);
  };
  if (record[version_at] != 22 || number(flags_byte) != 0) return saved;

  auto const behind_text = [&](std::size_t byte) { return byte + word + number(byte); };
  auto next = behind_text(flags_byte + word);  // the rule's name
  auto tensors = number(next);
  for (next += word; tensors > 0; --tensors) next = behind_text(next) + word;
  auto const last_boundary = next + number(buckets_at) * number(ranks_at) * word;
  auto const header_hash = last_boundary + 2 * word;
  auto const residual_bytes = number(behind_text(header_hash + 2 * word));
  bool const is_7 = number(buckets_at) > 1 || residual_bytes != 4 * number(last_boundary);

  record[version_at] = is_7 ? 7 : 6;
  auto const dropped = is_7 ? word : 2 * word;
  record.erase(flags_byte + word - dropped, dropped);
  for (auto const end : {header_hash - dropped, record.size() - word}) {
    scape::detail::xxh64 hash;
    hash.add(std::as_bytes(std::span(record).first(end)));
    auto const value = hash.value();
    std::memcpy(&record[end], &value, word);
  }
  return saved.substr(0, begin) + record;
}

}  // namespace scape::testing
