// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Unique identifiers for runs and communicators.

#include <chrono>
#include <cstdint>
#include <span>

#include <scape/detail/base/xxh64.hpp>

namespace scape::detail {

//! Returns a nonzero identifier that almost certainly differs between calls and between processes.
[[nodiscard]] inline std::uint64_t fresh_id() {
  std::uint64_t seeds[] = {
      static_cast<std::uint64_t>(std::chrono::system_clock::now().time_since_epoch().count()),
      static_cast<std::uint64_t>(std::chrono::steady_clock::now().time_since_epoch().count()), 0};
  seeds[2] = reinterpret_cast<std::uintptr_t>(&seeds);
  xxh64 hash;
  hash.add(std::as_bytes(std::span(seeds)));
  return hash.value() | 1U;
}

}  // namespace scape::detail
