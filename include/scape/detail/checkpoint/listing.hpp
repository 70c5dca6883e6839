// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Names and lists checkpoint files.

#include <algorithm>
#include <cstdint>
#include <filesystem>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <string_view>
#include <system_error>
#include <utility>
#include <vector>

#include <scape/checkpoint_set.hpp>
#include <scape/detail/checkpoint/hashing_stream.hpp>
#include <scape/detail/checkpoint/migrations/runless_sets.hpp>
#include <scape/detail/checkpoint/retention.hpp>
#include <scape/error.hpp>
#include <scape/limits.hpp>

namespace scape::detail {

//! A rank's knowledge of its run in one folder.
struct checkpoint_run {
  run_record record = {};
  run_records records = {};                 //!< those of all sites when the run began, and its own
  checkpoint_files seen = {};               //!< the files of all sites when the run began
  std::int64_t last = any_checkpoint_step;  //!< the step to which the job has chosen to go back
  std::int64_t saved = -1;                  //!< a save of this step or an earlier one ends the run
  std::uint64_t job = 0;                    //!< the lineage's id of the ranks that saved last
  bool is_recorded = false;                 //!< the folder has the record, from the first save on
};

//! An optimizer's run in each checkpoint folder. The optimizer stores this record, so that a newly
//! constructed checkpoint_directory continues the same run.
struct checkpoint_runs {
  std::map<std::string, checkpoint_run> by_folder;
};

//! Returns the record of the optimizer's run in `folder`, and creates it on first use.
[[nodiscard]] inline checkpoint_run& run_in(std::shared_ptr<checkpoint_runs>& runs,
                                            std::string const& folder) {
  if (!runs) runs = std::make_shared<checkpoint_runs>();
  return runs->by_folder[folder];
}

//! An empty file that exists until a folder's first set is complete. It distinguishes an
//! interrupted first save, after which training starts anew, from a checkpoint that lost files.
inline constexpr std::string_view first_save_marker = "first-save-in-progress";

[[nodiscard]] inline std::string checkpoint_file_name(checkpoint_set const& set, int rank) {
  auto const run = migrations::is_runless(set)
                       ? std::string()
                       : "run-" + std::to_string(set.run) + "-" + std::to_string(set.id) + ".";
  return run + "step-" + std::to_string(set.step) + ".rank-" + std::to_string(rank) + "-of-" +
         std::to_string(set.ranks) + ".scape";
}

//! The inverse of checkpoint_file_name(): set and rank, or nothing for any other name.
[[nodiscard]] inline std::optional<std::pair<checkpoint_set, int>> parse_checkpoint_file_name(
    std::string_view name) {
  auto rest = name;
  auto const take = [&rest](std::string_view prefix, auto& number) {
    return take_number(rest, prefix, number);
  };
  checkpoint_set set;
  int rank = -1;
  bool const has_run = take("run-", set.run) && take("-", set.id);
  bool const valid = take(has_run ? ".step-" : "step-", set.step) && take(".rank-", rank) &&
                     take("-of-", set.ranks) && rank >= 0 && rank < set.ranks &&
                     set.ranks <= max_shards && set.run >= 0 && set.run <= most_checkpoint_runs &&
                     set.step >= 0 && name == checkpoint_file_name(set, rank);
  return valid ? std::optional(std::pair(set, rank)) : std::nullopt;
}

[[nodiscard]] inline std::string first_missing_file(checkpoint_set const& set,
                                                    std::set<int> const& ranks) {
  int missing = 0;
  while (ranks.contains(missing)) ++missing;
  return checkpoint_file_name(set, missing);
}

struct checkpoint_listing {
  checkpoint_files sets;
  run_records records;                            //!< checkpoint_folder::list() fills this in
  std::vector<std::filesystem::path> unfinished;  //!< temporary files of other runs
  std::set<std::string> unusable;  //!< names that look like a checkpoint's but are part of no set
  bool first_save = false;         //!< first_save_marker exists

  //! The complete sets up to step `last`, oldest first.
  [[nodiscard]] std::vector<checkpoint_set> complete(
      std::int64_t last = any_checkpoint_step) const {
    return complete_sets(sets, last);
  }

  //! For a folder without a complete set, describes the sign that it once held a checkpoint, such
  //! as a set with a missing file. Returns "" if it is safe to start from step 0.
  [[nodiscard]] std::string why_not_empty() const {
    if (!unusable.empty()) {
      return "'" + *unusable.begin() + "' has an unknown name or is not a regular file";
    }
    for (auto entry = sets.rbegin(); entry != sets.rend(); ++entry) {
      auto const& [set, ranks] = *entry;
      if (first_save && !migrations::is_runless(set)) continue;
      return "'" + first_missing_file(set, ranks) + "' is missing";
    }
    return {};
  }
};

//! Lists the checkpoint files in `folder`. A folder that does not exist counts as empty. Throws
//! checkpoint_error if the folder cannot be listed completely.
[[nodiscard]] inline checkpoint_listing list_checkpoints(caller who,
                                                         std::filesystem::path const& folder,
                                                         run_record const& run) {
  namespace fs = std::filesystem;
  checkpoint_listing result;
  std::error_code error;
  fs::directory_iterator entry(folder, error);
  if (error == std::errc::no_such_file_or_directory) return result;
  for (; !error && entry != fs::directory_iterator(); entry.increment(error)) {
    auto const file = entry->path().filename();
    auto const name = file.string(), stem = file.stem().string();
    if (name == first_save_marker) result.first_save = true;
    // Recognizes a checkpoint's name followed by an extra suffix, such as .tmp or .gz.
    auto const suffixed = parse_checkpoint_file_name(stem);
    if (file.extension() == ".tmp") {
      if (suffixed && !migrations::is_runless(suffixed->first) && !run.owns(suffixed->first)) {
        result.unfinished.push_back(entry->path());
      }
      continue;
    }
    if (file.extension() != ".scape" && !suffixed) continue;
    auto const type = entry->status(error).type();
    if (type == fs::file_type::none) break;  // the type cannot be determined
    error.clear();                           // the file may be gone by now
    auto const parsed = parse_checkpoint_file_name(name);
    if (parsed && type == fs::file_type::regular) {
      result.sets[parsed->first].insert(parsed->second);
    } else if (type != fs::file_type::directory) {
      result.unusable.insert(name);
    }
  }
  if (error) {
    fail_checkpoint(who, "cannot read the folder '" + folder.string() + "': " + error.message());
  }
  return result;
}

//! Returns whether `who` prunes the files of `rank`. Rank 0 also has the ranks that no longer
//! exist.
[[nodiscard]] inline bool looks_after(caller who, int rank) noexcept {
  return rank == who.rank || (who.rank == 0 && rank >= who.size);
}

//! Deletes this rank's share of a set's files.
inline void remove_own_files(caller who, std::filesystem::path const& folder,
                             checkpoint_set const& set, std::set<int> const& ranks) {
  for (auto const rank : ranks) {
    std::error_code ignored;  // the next save tries again
    if (looks_after(who, rank)) {
      std::filesystem::remove(folder / checkpoint_file_name(set, rank), ignored);
    }
  }
}

}  // namespace scape::detail
