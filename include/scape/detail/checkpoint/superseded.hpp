// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Moves checkpoints into the subfolder "superseded", which nothing reads or deletes, and tells the
//! user what a training has passed over. retention.hpp decides which checkpoints those are.

#include <cstdint>
#include <filesystem>
#include <string>
#include <system_error>
#include <vector>

#include <scape/checkpoint_set.hpp>
#include <scape/detail/checkpoint/listing.hpp>
#include <scape/detail/checkpoint/retention.hpp>
#include <scape/error.hpp>

namespace scape::detail {

//! Appends a clause to a message.
inline void add_note(std::string& text, std::string const& note) {
  if (!note.empty()) text.append(text.empty() ? "" : "; ").append(note);
}

//! Moves files between two folders. All get their second names before any loses its first, so a
//! kill cannot split a set. Errors leave a file where it is.
inline void move_checkpoints(std::filesystem::path const& from, std::filesystem::path const& to,
                             checkpoint_files const& files) {
  std::vector<std::string> names;
  for (auto const& [set, ranks] : files) {
    for (auto const rank : ranks) names.push_back(checkpoint_file_name(set, rank));
  }
  std::error_code ignored;
  if (!names.empty()) std::filesystem::create_directories(to, ignored);
  for (auto const& name : names) std::filesystem::create_hard_link(from / name, to / name, ignored);
  for (auto const& name : names) {
    if (std::filesystem::equivalent(from / name, to / name, ignored)) {
      std::filesystem::remove(from / name, ignored);
    } else {  // The file system has no hard links.
      std::filesystem::rename(from / name, to / name, ignored);
    }
  }
}

[[nodiscard]] inline std::filesystem::path superseded_folder(std::filesystem::path const& folder) {
  return folder / "superseded";
}

//! Says what the sites will set aside because `run` does not continue it, or returns "".
[[nodiscard]] inline std::string describe_superseded(files_by_site const& sites,
                                                     checkpoint_run const& run) {
  retention const rules(sites, run.records, run.record);
  std::string text;
  for (auto const& entry : sites) {
    std::string steps;
    for (auto const& set : rules.foreign(entry.first))
      steps += concat({steps.empty() ? "step " : " and step ", set.step});
    if (steps.empty()) continue;
    add_note(text, concat({"the files of ", steps,
                           sites.size() > 1 ? concat({" at the site of rank ", entry.first}) : "",
                           " are newer, or may be of another training, and move to the "
                           "subfolder 'superseded' once this run has saved"}));
  }
  return text;
}

//! Names a missing file of each incomplete set that is newer than `loaded`, up to step `last`.
[[nodiscard]] inline std::string describe_incomplete(files_by_site const& sites,
                                                     checkpoint_set const& loaded,
                                                     std::int64_t last) {
  std::string text;
  for (auto const& [set, ranks] : union_of(sites)) {
    if (set <= loaded || set.step > last || is_complete(set, ranks)) continue;
    add_note(text, concat({"step ", set.step, " has only ", ranks.size(), " of its ", set.ranks,
                           " files, and lacks '", first_missing_file(set, ranks), "'"}));
  }
  return text;
}

}  // namespace scape::detail
