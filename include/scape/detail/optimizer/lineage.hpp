// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Identifies the training run and the set of ranks that an optimizer's state belongs to, so that
//! regroup() can tell states apart. Checkpoints do not store these ids.

#include <cstdint>

#include <scape/detail/base/fresh_id.hpp>

namespace scape::detail {

//! The origin of an optimizer's state. After construction or a load, the ids are 0 until the first
//! step assigns them.
struct lineage {
  std::uint64_t run = 0;
  std::int64_t generation = 0;  //!< How often the run has regrouped onto a new set of ranks.
  std::uint64_t job = 0;        //!< The id of the set of ranks that took steps together.
};

}  // namespace scape::detail
