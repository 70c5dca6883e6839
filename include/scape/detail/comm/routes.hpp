// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Where NCCL's collectives trade trips for bytes. The cost model uses the same limits.

#include <cstdint>

namespace scape::detail {

//! An all-gather whose result is no longer goes directly to every peer, even where a ring would
//! save bytes. At 100 Mbit/s these take 21 ms, about one trip on a long link.
inline constexpr std::int64_t direct_gather_bytes = std::int64_t{256} << 10;

//! NCCL runs collectives in turn, at a trip each. So buckets share one while a rank sends no more.
inline constexpr std::int64_t shared_collective_bytes = std::int64_t{1} << 20;

}  // namespace scape::detail
