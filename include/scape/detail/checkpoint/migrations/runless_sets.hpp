// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The checkpoints of release 0.2a, whose files are named "step-<s>.rank-<p>-of-<P>.scape". Such a
//! set gets run 0 and id 0, so it counts as older than every run.
//!
//! - Its step leaves out skipped steps, and only a later step reveals another training.
//! - Its temporary files were not locked, so nobody can tell that one is abandoned.
//! - Release 0.2b ignored it and restarted at step 0, so it may be the only copy of a longer
//!   training. Only a training that has resumed from such a set deletes one.

#include <filesystem>
#include <span>
#include <string>

#include <scape/checkpoint_set.hpp>

namespace scape::detail::migrations {

[[nodiscard]] inline bool is_runless(checkpoint_set const& set) noexcept {
  return set.run == 0 && set.ranks > 0;
}

//! Adds a note to `result` for each of the `complete` sets that is runless and has a later step
//! than the run that was loaded. file_of(set) returns the path of one of its files.
template <class FileOf>
void note_later_runless(std::span<checkpoint_set const> complete, FileOf const& file_of,
                        loaded_checkpoint& result) {
  if (is_runless(result.set)) return;
  for (auto const& set : complete) {
    if (!is_runless(set) || set.step <= result.set.step) continue;
    std::filesystem::path const file = file_of(set);
    result.passed_over +=
        (result.passed_over.empty() ? "'" : "; '") + file.string() +
        "' has a later step in an older format; move the run-* files away to continue from it";
  }
}

}  // namespace scape::detail::migrations
