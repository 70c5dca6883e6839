// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What a training knows about its checkpoint folder, and which sets it may therefore delete.

#include <algorithm>
#include <cstdint>
#include <map>
#include <set>
#include <string>

#include <scape/checkpoint_set.hpp>

namespace scape::detail {

//! For each set, the ranks whose files exist.
using checkpoint_files = std::map<checkpoint_set, std::set<int>>;

[[nodiscard]] inline bool is_format2(checkpoint_set const& set) noexcept {
  return set.run == 0 && set.ranks > 0;
}

struct checkpoint_run {
  std::int64_t number = 0;  //!< 0 until the run begins
  std::uint32_t id = 0;
  checkpoint_set loaded = {};  //!< the set that it began with
  checkpoint_files seen = {};  //!< the folder's content at that time
  bool migrated = false;       //!< the training has loaded a format 2 set
  std::int64_t saved = 0;      //!< the last step that it saved

  [[nodiscard]] bool owns(checkpoint_set const& set) const noexcept {
    return number > 0 && set.run == number && set.id == id;
  }
  //! True for this run's sets, and for those that have gained no file since it began. Format 2 sets
  //! count only if the training continues one: 0.2b started from step 0 beside them, so they
  //! may be the only copy of a longer training.
  [[nodiscard]] bool may_delete(checkpoint_set const& set, std::set<int> const& ranks) const {
    if (is_format2(set) && !migrated) return false;
    auto const before = seen.find(set);
    return owns(set) || (before != seen.end() && std::ranges::includes(before->second, ranks));
  }
};

//! By folder. An optimizer keeps these, so that a new checkpoint_directory continues its run.
using checkpoint_runs = std::map<std::string, checkpoint_run>;

}  // namespace scape::detail
