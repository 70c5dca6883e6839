// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Which training a state belongs to, and which set of ranks. No checkpoint has this.

#include <cstdint>

#include <scape/detail/base/fresh_id.hpp>

namespace scape::detail {

//! The ids are 0 until the first step after the construction or a load.
struct lineage {
  std::uint64_t run = 0;
  std::int64_t generation = 0;  //!< regroupings
  std::uint64_t job = 0;        //!< the ranks that took steps together
};

}  // namespace scape::detail
