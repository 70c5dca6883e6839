// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Turns a header of formats 6 to 21, which releases 0.2b to 0.8.0 wrote, into today's.
//!
//! Such a header has no flags, because its number says what the file holds:
//!
//!     6, 10, 14, 18   one bucket, whose number is not stored
//!     7, 11, 15, 19   any number of buckets
//!     8, 12, 16, 20   the mean residual
//!     9, 13, 17, 21   the state after a failed step
//!
//! The higher numbers of a row only kept earlier releases from skipping a section. No header tells
//! of a warm-up, so the C interface resumes these runs without its default one, as it began them.

#include <cstdint>
#include <utility>

#include <scape/detail/checkpoint/state_flags.hpp>

namespace scape::detail::migrations {

inline constexpr std::uint32_t first_named_format = 6;

//! Returns the number of buckets and the flags. `from` is behind the count of skipped steps.
template <class Reader>
std::pair<std::int64_t, state_flags> read_buckets_and_flags(Reader& from, std::uint32_t version) {
  auto const row = (version - first_named_format) % 4;
  return {row == 0 ? 1 : from.number(), {.mean_residual = row == 2, .interrupted = row == 3}};
}

}  // namespace scape::detail::migrations
