// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The hash behind the fingerprints of masks and the checksums of messages.

#include <cstdint>

#include <scape/config.hpp>

namespace scape::detail {

//! Hashes a word together with its position. A buffer's fingerprint is the sum of these hashes, so
//! its words can be processed in any order.
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE std::uint64_t hash_word(std::uint64_t word,
                                                              std::int64_t position) noexcept {
  auto x = word + 0x9e3779b97f4a7c15U * static_cast<std::uint64_t>(position + 1);
  x = (x ^ (x >> 30)) * 0xbf58476d1ce4e5b9U;  // the finalizer of splitmix64
  x = (x ^ (x >> 27)) * 0x94d049bb133111ebU;
  return x ^ (x >> 31);
}

}  // namespace scape::detail
