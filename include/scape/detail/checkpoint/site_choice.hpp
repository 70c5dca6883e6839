// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Chooses the checkpoint from which sites with different folders resume, and brings it to all.
//!
//! Within a folder, a later run is newer. Sites that were apart have numbered their runs
//! independently, so between folders the later step is newer.

#include <algorithm>
#include <cstdint>
#include <filesystem>
#include <iterator>
#include <map>
#include <optional>
#include <string>
#include <system_error>
#include <utility>
#include <vector>

#include <scape/checkpoint_set.hpp>
#include <scape/detail/base/warning.hpp>
#include <scape/detail/checkpoint/interrupted_set.hpp>
#include <scape/detail/checkpoint/listing.hpp>
#include <scape/detail/checkpoint/report.hpp>
#include <scape/detail/checkpoint/sites.hpp>

namespace scape::detail {

//! Every rank knows the files of all sites, so all make the same choices.
class site_choice {
 public:
  //! The constructor is collective. `there` has this rank's listing, and only sets up to step
  //! `last` count. `sites` must outlive the object.
  site_choice(site_folders const& sites, checkpoint_files const& there, std::int64_t last)
      : sites_(&sites), files_(sites.inventory(there)) {
    std::map<int, checkpoint_listing> folders;
    checkpoint_files interrupted;
    for (auto const& file : files_)
      (file.interrupted ? interrupted : folders[file.site].sets)[file.set].insert(file.rank);
    for (auto const& [site, folder] : folders) untried_[site] = folder.complete(last);
    auto const offers = offered();
    for (auto& each : group_interrupted(interrupted)) {
      if (each.set.step > last || !each.follows({})) continue;
      // A site's own files lack the other sites' moments, and a complete checkpoint has them all.
      bool const is_whole = std::ssize(each.files) == each.set.ranks;
      auto const follows = [&](checkpoint_set const& set) { return is_whole && each.follows(set); };
      if (std::ranges::all_of(offers, follows)) {
        interrupted_ = std::move(each);
      } else if (each.set.step > skipped_.set.step) {
        skipped_ = std::move(each);
      }
    }
  }

  //! Collective. Brings the next set to try to all sites, and names it in `choice` and `failure` as
  //! checkpoint_folder::scan() does. It first deletes its copies of the set that was tried before.
  void fetch_next(checkpoint_report& choice, interrupted_set& failure) {
    for (auto const& copy : std::exchange(copies_, {})) {
      std::error_code ignored;  // A later save prunes the file.
      std::filesystem::remove(copy, ignored);
    }
    choice.next = {};
    choice.interrupted = interrupted_.has_value();
    if (interrupted_) {
      failure = *interrupted_;
      interrupted_.reset();
    } else if (auto const offers = offered(); !offers.empty()) {
      choice.next = std::ranges::max(
          offers, {}, [](checkpoint_set const& set) { return std::pair(set.step, set); });
      for (auto& folder : untried_) std::erase(folder.second, choice.next);
    }
    std::vector<site_file> files;
    std::ranges::copy_if(files_, std::back_inserter(files), [&](site_file const& file) {
      if (file.interrupted != choice.interrupted) return false;
      if (!file.interrupted) return file.set == choice.next;
      auto const named = failure.files.find(file.rank);
      return named != failure.files.end() && named->second == file.set;
    });
    copies_ = sites_->spread(files);
    if (choice.next.ranks > 0) fetched_ = choice.next;
  }

  //! Ends a load whose last set was usable. It adds that set to the listing `there`, and says in
  //! `result` and in a warning what the load has left aside.
  void finish(checkpoint_listing& there, loaded_checkpoint& result) const {
    for (int rank = 0; rank < fetched_.ranks; ++rank) there.sets[fetched_].insert(rank);
    auto const note = [&](std::string const& text) {
      result.passed_over += (result.passed_over.empty() ? "" : "; ") + text;
    };
    if (skipped_.set.step > result.set.step) {
      note("'interrupted' has files of step " + std::to_string(skipped_.set.step) + ", from " +
           std::to_string(skipped_.files.size()) + " of " + std::to_string(skipped_.set.ranks) +
           " ranks");
    }
    for (auto const& [site, sets] : untried_) {
      if (sets.empty() || !is_other_branch(site, sets.back(), result.set)) continue;
      note("the site of rank " + std::to_string(site) + " has a run of its own at step " +
           std::to_string(sets.back().step) + ", which is moved to its subfolder 'superseded'");
      if (site != sites_->site()) continue;
      for (auto const& set : sets) {
        if (result.set < set || set.id == sets.back().id) set_aside(set);
      }
    }
    if (sites_->who().rank != 0 || result.passed_over.empty()) return;
    warn(sites_->who(), "training resumes from step " + std::to_string(result.set.step) +
                            ", and passes over other files: " + result.passed_over);
  }

 private:
  //! Returns the newest untried set of each site that has one.
  [[nodiscard]] std::vector<checkpoint_set> offered() const {
    std::vector<checkpoint_set> sets;
    for (auto const& folder : untried_) {
      if (!folder.second.empty()) sets.push_back(folder.second.back());
    }
    return sets;
  }

  //! Returns whether a site's newest set may be of a training that has gone on apart from `loaded`.
  //! A predecessor of `loaded` has a lower run number, and was saved with the other sites.
  [[nodiscard]] bool is_other_branch(int site, checkpoint_set const& newest,
                                     checkpoint_set const& loaded) const {
    if (loaded < newest) return true;
    bool const had_loaded = std::ranges::any_of(
        files_, [&](site_file const& file) { return file.site == site && file.set == loaded; });
    if (had_loaded || newest.id == loaded.id) return false;
    return newest.run == loaded.run || newest.ranks <= sites_->size_of(site);
  }

  //! Moves this rank's share of a set out of the folder, where it would hide the loaded set from a
  //! site that restarts alone. The set may be the only copy of a training, so it is not deleted.
  void set_aside(checkpoint_set const& set) const {
    auto const local = sites_->in_site();
    auto const aside = sites_->folder() / "superseded";
    std::error_code ignored;  // The next save hides the set anyway.
    std::filesystem::create_directory(aside, ignored);
    for (int rank = local.rank; rank < set.ranks; rank += local.size) {
      auto const name = checkpoint_file_name(set, rank);
      std::filesystem::rename(sites_->folder() / name, aside / name, ignored);
    }
  }

  site_folders const* sites_;
  std::vector<site_file> files_;
  std::map<int, std::vector<checkpoint_set>> untried_;  // Each site's sets are oldest first.
  std::optional<interrupted_set> interrupted_;          // This set is tried first.
  interrupted_set skipped_;                             // This set is never tried.
  checkpoint_set fetched_;
  std::vector<std::filesystem::path> copies_;
};

}  // namespace scape::detail
