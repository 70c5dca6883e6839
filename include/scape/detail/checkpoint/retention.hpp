// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Decides which checkpoints a training loads, sets aside and deletes, from the files' names alone.
//! A "set" is one checkpoint, which consists of one file per rank, and a "site" has one folder.
//!
//! Within a folder, a later run is newer. Sites that were apart have numbered their runs
//! independently, so between folders the later step is newer.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <iterator>
#include <limits>
#include <map>
#include <set>
#include <span>
#include <utility>
#include <vector>

#include <scape/checkpoint_set.hpp>
#include <scape/detail/checkpoint/migrations/runless_sets.hpp>

namespace scape::detail {

//! This holds, for each set, the ranks whose files exist.
using checkpoint_files = std::map<checkpoint_set, std::set<int>>;
//! This holds each site's files. A shared folder is a single site. A set without any file says that
//! the site has once resumed from it, which proves the set part of that site's history.
using files_by_site = std::map<int, checkpoint_files>;

inline constexpr std::int64_t any_checkpoint_step = std::numeric_limits<std::int64_t>::max();

[[nodiscard]] inline bool is_complete(checkpoint_set const& set,
                                      std::set<int> const& ranks) noexcept {
  return std::ssize(ranks) == set.ranks;
}

[[nodiscard]] inline bool is_same_run(checkpoint_set const& a, checkpoint_set const& b) noexcept {
  return a.run == b.run && a.id == b.id;
}

//! Returns the complete sets up to step `last`, oldest first.
[[nodiscard]] inline std::vector<checkpoint_set> complete_sets(
    checkpoint_files const& files, std::int64_t last = any_checkpoint_step) {
  std::vector<checkpoint_set> result;
  for (auto const& [set, ranks] : files) {
    if (is_complete(set, ranks) && set.step <= last) result.push_back(set);
  }
  return result;
}

inline void add_complete(checkpoint_files& files, checkpoint_set const& set) {
  auto& ranks = files[set];
  for (int rank = 0; rank < set.ranks; ++rank) ranks.insert(rank);
}

//! Returns the files that exist at any site.
[[nodiscard]] inline checkpoint_files union_of(files_by_site const& sites) {
  checkpoint_files all;
  for (auto const& [site, files] : sites) {
    for (auto const& [set, ranks] : files) all[set].insert(ranks.begin(), ranks.end());
  }
  return all;
}

//! A run lasts from a load, or a first save, until the ranks stop or change.
struct checkpoint_run {
  std::int64_t number = 0;  //!< 0 until the run begins
  std::uint32_t id = 0;
  checkpoint_set loaded = {};  //!< the checkpoint from which the run resumed
  checkpoint_files seen = {};  //!< the files that were in the folder when the run began
  bool migrated = false;       //!< the training has loaded a set of migrations/runless_sets.hpp
  std::int64_t saved = 0;      //!< the last step that the run saved
  std::uint64_t job = 0;       //!< the lineage's id of the ranks that saved it

  [[nodiscard]] bool owns(checkpoint_set const& set) const noexcept {
    return number > 0 && set.run == number && set.id == id;
  }
  //! Whether this run may delete `set`: the run wrote or loaded it, or it has gained no file since
  //! the run began. A runless set may be deleted only if this training resumed from one.
  [[nodiscard]] bool may_delete(checkpoint_set const& set, std::set<int> const& ranks) const {
    if (migrations::is_runless(set) && !migrated) return false;
    if (owns(set) || set == loaded) return true;
    auto const before = seen.find(set);
    return before != seen.end() && std::ranges::includes(before->second, ranks);
  }
};

//! Returns the sets up to step `last` of which every file exists at some site, in the order in
//! which a load tries them.
[[nodiscard]] inline std::vector<checkpoint_set> checkpoints_to_try(
    files_by_site const& sites, std::int64_t last = any_checkpoint_step) {
  auto untried = complete_sets(union_of(sites), last);
  std::vector<checkpoint_set> order;
  while (!untried.empty()) {
    std::vector<checkpoint_set> offers;
    for (auto const& site : sites) {
      auto const newest = std::find_if(untried.rbegin(), untried.rend(), [&](auto const& set) {
        auto const held = site.second.find(set);
        return held != site.second.end() && !held->second.empty();
      });
      if (newest != untried.rend()) offers.push_back(*newest);
    }
    order.push_back(std::ranges::max(
        offers, {}, [](checkpoint_set const& set) { return std::pair(set.step, set); }));
    std::erase(untried, order.back());
  }
  return order;
}

//! Returns the sets that `site` must move out of its folder when training resumes from `loaded`,
//! oldest first: those that are newer, and those that may be of a training that went on apart.
//! `sites` must show the folders as they were before `loaded` was copied between them.
[[nodiscard]] inline std::vector<checkpoint_set> checkpoints_to_set_aside(
    files_by_site const& sites, int site, checkpoint_set const& loaded) {
  auto const took_part = [&](checkpoint_files const& files) {
    return std::ranges::any_of(files,
                               [&](auto const& entry) { return is_same_run(entry.first, loaded); });
  };
  // A site that took part in the loaded run has set aside all other trainings when it joined. So
  // its earlier runs, up to the steps that it has of them, are the loaded run's history.
  std::map<std::pair<std::int64_t, std::uint32_t>, std::int64_t> history;
  for (auto const& [other, files] : sites) {
    if (!took_part(files)) continue;
    for (auto const& [set, ranks] : files) {
      auto& step = history[{set.run, set.id}];
      step = std::max(step, set.step);
    }
  }
  auto const all = union_of(sites);
  std::vector<checkpoint_set> result;
  for (auto const& [set, ranks] : sites.at(site)) {
    if (set == loaded || ranks.empty()) continue;
    if (migrations::is_runless(set) && !migrations::is_runless(loaded)) continue;
    auto const known = history.find({set.run, set.id});
    // An incomplete set of a known run is what a killed save has left.
    if (known != history.end() && !is_complete(set, all.at(set))) continue;
    bool const is_older =
        set.step <= loaded.step && (set.run < loaded.run || is_same_run(set, loaded));
    if (!is_older || known == history.end() || set.step > known->second) result.push_back(set);
  }
  return result;
}

//! Returns the sets whose files `run` deletes at `site`, oldest first. `busy` lists the sets that
//! the run is writing or copying, or is about to. These sets stay:
//!
//! - the newest set that is complete at the site, and its `keep` predecessors;
//! - the newest set that the sites complete together, and its `keep` predecessors;
//! - the busy sets, the run's latest set, and whatever checkpoint_run::may_delete() protects.
//!
//! So a folder stays bounded, whatever happens at other sites.
[[nodiscard]] inline std::vector<checkpoint_set> checkpoints_to_delete(
    files_by_site const& sites, int site, checkpoint_run const& run, int keep,
    std::span<checkpoint_set const> busy = {}) {
  auto const is_sound = [&](checkpoint_set const& set) {
    return run.owns(set) || set <= run.loaded;
  };
  auto const newest_of = [&](checkpoint_files const& files) {
    auto sets = complete_sets(files);
    std::erase_if(sets, [&](checkpoint_set const& set) { return !is_sound(set); });
    if (std::ssize(sets) > keep) sets.erase(sets.begin(), sets.end() - keep - 1);
    return sets;
  };
  auto const all = union_of(sites);
  auto const here = newest_of(sites.at(site)), together = newest_of(all);
  std::set<checkpoint_set> kept(busy.begin(), busy.end());
  kept.insert(here.begin(), here.end());
  kept.insert(together.begin(), together.end());
  checkpoint_set latest;
  for (auto const& set : busy) latest = run.owns(set) ? std::max(latest, set) : latest;
  for (auto const& [set, ranks] : all) latest = run.owns(set) ? std::max(latest, set) : latest;
  kept.insert(latest);

  std::vector<checkpoint_set> result;
  for (auto const& [set, ranks] : sites.at(site)) {
    if (kept.contains(set) || !run.may_delete(set, ranks)) continue;
    // A complete set that the run has passed over stays until the run has replaced it.
    bool const is_replaced = std::ssize(here) > keep && set < here.front();
    if (is_sound(set) || is_replaced || !is_complete(set, all.at(set))) result.push_back(set);
  }
  return result;
}

}  // namespace scape::detail
