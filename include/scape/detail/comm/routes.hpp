// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Where NCCL's collectives trade trips for bytes. The cost model uses the same limits.

#include <cstdint>

namespace scape::detail {

//! Up to this size of its result, an all-gather sends directly to every peer, even where a ring
//! would save bytes. At 100 Mbit/s these bytes take 21 ms, about one trip on a long link.
inline constexpr std::int64_t direct_gather_bytes = std::int64_t{256} << 10;

//! NCCL runs collectives in turn, at a trip each. So buckets share one, up to this many bytes
//! per rank.
inline constexpr std::int64_t shared_collective_bytes = std::int64_t{1} << 20;

}  // namespace scape::detail
