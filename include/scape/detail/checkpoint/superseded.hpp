// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Moves checkpoints into the subfolder "superseded", which nothing reads or deletes, and tells the
//! user what a training has passed over. retention.hpp decides which checkpoints those are.

#include <cstdint>
#include <filesystem>
#include <string>
#include <system_error>
#include <utility>

#include <scape/checkpoint_set.hpp>
#include <scape/detail/checkpoint/listing.hpp>
#include <scape/detail/checkpoint/retention.hpp>
#include <scape/error.hpp>

namespace scape::detail {

//! Appends a clause to a message.
inline void add_note(std::string& text, std::string const& note) {
  if (!note.empty()) text.append(text.empty() ? "" : "; ").append(note);
}

//! One rank's share of the files that a site sets aside. A file first gets a second name in the
//! subfolder, so a kill at any later moment cannot cost it. Errors leave a file where it is.
class superseded_files {
 public:
  //! The ranks of `in_site` divide `files` as remove_own_files() does.
  superseded_files(caller in_site, std::filesystem::path from, std::filesystem::path to,
                   checkpoint_files files)
      : in_site_(in_site), from_(std::move(from)), to_(std::move(to)), files_(std::move(files)) {}

  //! Gives the files their second names. Returns false if any has none.
  bool link() const {
    bool all = true;
    for_each([&](auto const& from, auto const& to, std::error_code& error) {
      std::filesystem::create_directories(to_, error);
      std::filesystem::create_hard_link(from, to, error);
      all = std::filesystem::equivalent(from, to, error) && all;
    });
    return all;
  }
  //! Undoes link().
  void unlink() const {
    for_each([](auto const& from, auto const& to, std::error_code& error) {
      if (std::filesystem::equivalent(from, to, error)) std::filesystem::remove(to, error);
    });
  }
  //! Takes the files out of the folder.
  void move() const {
    link();
    for_each([](auto const& from, auto const& to, std::error_code& error) {
      if (std::filesystem::equivalent(from, to, error)) {
        std::filesystem::remove(from, error);
      } else {  // The file system has no hard links.
        std::filesystem::rename(from, to, error);
      }
    });
  }

 private:
  template <class F>
  void for_each(F const& f) const {
    for (auto const& [set, ranks] : files_) {
      for (auto const rank : ranks) {
        if (!looks_after(in_site_, rank)) continue;
        auto const name = checkpoint_file_name(set, rank);
        std::error_code ignored;
        f(from_ / name, to_ / name, ignored);
      }
    }
  }

  caller in_site_;
  std::filesystem::path from_, to_;
  checkpoint_files files_;
};

[[nodiscard]] inline std::filesystem::path superseded_folder(std::filesystem::path const& folder) {
  return folder / "superseded";
}

//! Returns the files of checkpoints_to_set_aside().
[[nodiscard]] inline checkpoint_files files_to_set_aside(files_by_site const& sites, int site,
                                                         checkpoint_set const& loaded) {
  checkpoint_files files;
  for (auto const& set : checkpoints_to_set_aside(sites, site, loaded))
    files[set] = sites.at(site).at(set);
  return files;
}

//! Says what the sites set aside when training goes on from `loaded`, or returns "".
[[nodiscard]] inline std::string describe_superseded(files_by_site const& sites,
                                                     checkpoint_set const& loaded) {
  std::string text;
  for (auto const& entry : sites) {
    std::string steps;
    for (auto const& set : checkpoints_to_set_aside(sites, entry.first, loaded))
      steps += concat({steps.empty() ? "step " : " and step ", set.step});
    if (steps.empty()) continue;
    add_note(text, concat({"the files of ", steps,
                           sites.size() > 1 ? concat({" at the site of rank ", entry.first}) : "",
                           " are newer, or may be of another training, and are kept in the "
                           "subfolder 'superseded'"}));
  }
  return text;
}

//! Names a missing file of each incomplete set that is newer than `loaded`, up to step `last`.
[[nodiscard]] inline std::string describe_incomplete(files_by_site const& sites,
                                                     checkpoint_set const& loaded,
                                                     std::int64_t last) {
  std::string text;
  for (auto const& [set, ranks] : union_of(sites)) {
    if (set <= loaded || set.step > last || ranks.empty() || is_complete(set, ranks)) continue;
    add_note(text, concat({"step ", set.step, " has only ", ranks.size(), " of its ", set.ranks,
                           " files, and lacks '", first_missing_file(set, ranks), "'"}));
  }
  return text;
}

}  // namespace scape::detail
