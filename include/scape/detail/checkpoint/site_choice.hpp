// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Brings the checkpoints that a load tries to all sites, and replaces corrupt copies.

#include <algorithm>
#include <cstdint>
#include <filesystem>
#include <iterator>
#include <optional>
#include <set>
#include <string>
#include <system_error>
#include <utility>
#include <vector>

#include <scape/checkpoint_set.hpp>
#include <scape/detail/base/warning.hpp>
#include <scape/detail/checkpoint/file_check.hpp>
#include <scape/detail/checkpoint/interrupted_set.hpp>
#include <scape/detail/checkpoint/listing.hpp>
#include <scape/detail/checkpoint/retention.hpp>
#include <scape/detail/checkpoint/sites.hpp>

namespace scape::detail {

//! Every rank knows the files of all sites, so all make the same choices.
class site_choice {
 public:
  //! The constructor is collective. `there` has this rank's listing, and only sets up to step
  //! `last` count. `sites` must outlive the object.
  site_choice(site_folders const& sites, checkpoint_listing const& there, std::int64_t last)
      : sites_(&sites),
        records_(sites.all_records(there)),
        // A site that has missed a rollback has failed on the abandoned branch.
        files_(
            sites.inventory(there.sets, most_rollbacks(there.records) >= most_rollbacks(records_))),
        folders_(sites.by_site(files_)),
        order_(checkpoints_to_try(folders_, records_, last)) {
    checkpoint_files interrupted;
    for (auto const& file : files_) {
      if (file.kind == site_file::interrupted) interrupted[file.set].insert(file.rank);
    }
    for (auto& each : group_interrupted(interrupted)) {
      if (each.set.step > last || !each.follows({})) continue;
      // A site's own files lack the other sites' moments, and a complete checkpoint has them all.
      bool const is_whole = std::ssize(each.files) == each.set.ranks;
      if (order_.empty() || (is_whole && each.follows(order_.front()))) {
        interrupted_ = std::move(each);
      } else if (each.set.step > skipped_.set.step) {
        skipped_ = std::move(each);
      }
    }
  }

  //! Returns the sites' folders as they were before any copy.
  [[nodiscard]] files_by_site const& folders() const noexcept { return folders_; }
  [[nodiscard]] run_records const& records() const noexcept { return records_; }
  [[nodiscard]] std::vector<checkpoint_set> const& order() const noexcept { return order_; }
  //! Returns the set that was saved after a failure, if that is to be tried first.
  [[nodiscard]] std::optional<interrupted_set> const& interrupted() const noexcept {
    return interrupted_;
  }
  //! Describes a set in "interrupted" that is never tried, if it is later than `step`.
  [[nodiscard]] std::string describe_skipped(std::int64_t step) const {
    if (skipped_.set.step <= step) return {};
    return concat({"'interrupted' has files of step ", skipped_.set.step, ", from ",
                   skipped_.files.size(), " of ", skipped_.set.ranks, " ranks"});
  }

  //! Collective. Completes `set` at every site, and warns of each copy that it replaces.
  void fetch(checkpoint_set const& set) {
    std::vector<site_file> files;
    std::ranges::copy_if(files_, std::back_inserter(files), [&](site_file const& file) {
      return file.kind == site_file::regular && file.set == set;
    });
    auto const corrupt = take_corrupt(files);
    copies_ = sites_->spread(files);
    for (auto const& file : corrupt) {
      auto const name = checkpoint_file_name(set, file.rank);
      if (file.site == sites_->site()) std::erase(copies_, sites_->folder() / name);
      if (sites_->who().rank != file.site) continue;
      warn(sites_->who(), concat({"'", (sites_->folder() / name).string(),
                                  "' was corrupt, and has been replaced by another site's copy"}));
    }
  }
  //! Collective. Brings the files of a failed step to every site.
  void fetch(interrupted_set const& failure) {
    std::vector<site_file> files;
    std::ranges::copy_if(files_, std::back_inserter(files), [&](site_file const& file) {
      auto const named = failure.files.find(file.rank);
      return file.kind == site_file::interrupted && named != failure.files.end() &&
             named->second == file.set;
    });
    copies_ = sites_->spread(files);
  }
  //! Deletes the files that the last fetch() has added.
  void discard_copies() {
    for (auto const& copy : std::exchange(copies_, {})) {
      std::error_code ignored;  // A later save prunes the file.
      std::filesystem::remove(copy, ignored);
    }
  }

 private:
  //! Collective. Removes from `files`, and returns, the corrupt copies of which another site has an
  //! intact one. The load alone would miss a fault in a copy that only a lone restart reads.
  [[nodiscard]] std::vector<site_file> take_corrupt(std::vector<site_file>& files) const {
    auto const local = sites_->in_site();
    auto const copies_of = [&](int rank) {
      return std::ranges::count(files, rank, &site_file::rank);
    };
    std::vector<site_file> own;
    for (auto const& file : files) {
      if (file.site != sites_->site() || file.rank % local.size != local.rank) continue;
      if (copies_of(file.rank) > 1 && !is_intact(local, sites_->folder(), file.set, file.rank))
        own.push_back(file);
    }
    auto const bad = sites_->gather_files([&] { return own; });
    std::vector<site_file> corrupt;
    std::ranges::copy_if(bad, std::back_inserter(corrupt), [&](site_file const& file) {
      return std::ranges::count(bad, file.rank, &site_file::rank) < copies_of(file.rank);
    });
    std::set<std::pair<int, int>> taken;
    for (auto const& file : corrupt) taken.emplace(file.site, file.rank);
    std::erase_if(files, [&](auto const& file) { return taken.contains({file.site, file.rank}); });
    return corrupt;
  }

  site_folders const* sites_;
  run_records records_;
  std::vector<site_file> files_;
  files_by_site folders_;
  std::vector<checkpoint_set> order_;
  std::optional<interrupted_set> interrupted_;
  interrupted_set skipped_;
  std::vector<std::filesystem::path> copies_;
};

}  // namespace scape::detail
