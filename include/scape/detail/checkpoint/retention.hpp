// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Decides which checkpoints a training loads, sets aside and deletes, and whether it may save,
//! from the files' names alone. A "set" is one checkpoint, which consists of one file per rank, and
//! a "site" has one folder.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <iterator>
#include <map>
#include <optional>
#include <set>
#include <span>
#include <tuple>
#include <utility>
#include <vector>

#include <scape/checkpoint_set.hpp>
#include <scape/detail/checkpoint/migrations/runless_sets.hpp>
#include <scape/detail/checkpoint/run_record.hpp>

namespace scape::detail {

//! This holds, for each set, the ranks whose files exist.
using checkpoint_files = std::map<checkpoint_set, std::set<int>>;
//! This holds each site's files. A shared folder is a single site.
using files_by_site = std::map<int, checkpoint_files>;

[[nodiscard]] inline bool is_complete(checkpoint_set const& set,
                                      std::set<int> const& ranks) noexcept {
  return std::ssize(ranks) == set.ranks;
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

//! Returns the sets up to step `last` of which every file exists at some site, in the order in
//! which a load tries them. A set that has outlasted more rollbacks comes first. Among the others,
//! a later run is newer within a folder. Sites that were apart have numbered their runs
//! independently, so between folders the later step is newer.
[[nodiscard]] inline std::vector<checkpoint_set> checkpoints_to_try(
    files_by_site const& sites, run_records const& records,
    std::int64_t last = any_checkpoint_step) {
  using candidate = std::pair<std::int64_t, checkpoint_set>;
  std::set<candidate> untried;
  for (auto const& set : complete_sets(union_of(sites), last))
    untried.emplace(rollbacks_of(records, set), set);
  std::vector<checkpoint_set> order;
  while (!untried.empty()) {
    std::vector<candidate> offers;
    for (auto const& site : sites) {
      auto const newest = std::find_if(untried.rbegin(), untried.rend(), [&](auto const& each) {
        auto const held = site.second.find(each.second);
        return held != site.second.end() && !held->second.empty();
      });
      if (newest != untried.rend()) offers.push_back(*newest);
    }
    auto const best = std::ranges::max(offers, {}, [](candidate const& each) {
      return std::tuple(each.first, each.second.step, each.second);
    });
    order.push_back(best.second);
    untried.erase(best);
  }
  return order;
}

//! Returns the record of a new run that continues `parent`, or nothing if that has no ranks. If
//! the job has chosen to go back to step `last`, and any file is later, the run is a rollback.
[[nodiscard]] inline run_record next_run(files_by_site const& sites, run_records const& records,
                                         std::uint32_t id, checkpoint_set const& parent,
                                         std::int64_t last = any_checkpoint_step) {
  run_record run{parent.run, id, most_rollbacks(records), parent};
  if (!records.empty()) run.number = std::max(run.number, records.rbegin()->second.number);
  bool goes_back = false;
  for (auto const& [set, ranks] : union_of(sites)) {
    run.number = std::max(run.number, set.run);
    goes_back = goes_back || set.step > last;
  }
  ++run.number;
  if (goes_back) ++run.rollbacks;
  return run;
}

//! Returns a run of another job that bars `run` from saving to a folder with these `files` and
//! `records`. Such a run has begun no earlier than `run`. Before the first save, pass as `seen` the
//! files that existed at the load: a job that has saved since then keeps the folder.
[[nodiscard]] inline std::optional<run_key> rival_run(checkpoint_files const& files,
                                                      run_records const& records,
                                                      run_record const& run,
                                                      checkpoint_files const* seen = nullptr) {
  for (auto const& [key, other] : records) {
    if (other.number >= run.number && key != run.key()) return key;
  }
  for (auto const& [set, ranks] : files) {
    bool const is_new = seen != nullptr && !seen->contains(set);
    if (!run.owns(set) && (set.run >= run.number || is_new)) return run_of(set);
  }
  return std::nullopt;
}

//! What one run does with the sets at the sites. It deletes only sets of its own history, and
//! what killed saves of the same training have left. All other sets it keeps or sets aside.
class retention {
 public:
  //! `sites` and `records` must outlive the object.
  retention(files_by_site const& sites, run_records const& records, run_record const& run)
      : sites_(&sites),
        records_(&records),
        run_(run),
        history_(records, run),
        all_(union_of(sites)) {}

  //! Returns the sets at `site` that the run does not continue, oldest first.
  [[nodiscard]] std::vector<checkpoint_set> foreign(int site) const {
    std::vector<checkpoint_set> result;
    for (auto const& [set, ranks] : sites_->at(site)) {
      if (set.run >= run_.number || history_.contains(set) || is_leftover(set)) continue;
      if (!migrations::is_runless(set) || history_.passes_through(run_of(set)))
        result.push_back(set);
    }
    return result;
  }

  //! Returns the foreign() sets that `site` moves out of its folder now. They stay until the run
  //! has a complete set, and a set from which the site can restart stays until it holds that one.
  [[nodiscard]] std::vector<checkpoint_set> to_set_aside(int site) const {
    auto const& here = sites_->at(site);
    auto result = foreign(site);
    std::erase_if(result, [&](checkpoint_set const& set) {
      return !run_.owns(newest_of(is_complete(set, here.at(set)) ? here : all_));
    });
    return result;
  }

  //! Returns the sets whose files the run deletes at `site`, oldest first. These sets stay:
  //!
  //! - the newest set that is complete at the site, and its `keep` predecessors;
  //! - the newest set that the sites complete together, and its `keep` predecessors;
  //! - the run's latest set, and the `needed` ones, such as those being written or copied;
  //! - an earlier run's incomplete set, until a complete one has reached its step.
  //!
  //! So a folder stays bounded, whatever happens at other sites.
  [[nodiscard]] std::vector<checkpoint_set> to_delete(
      int site, int keep, std::span<checkpoint_set const> needed = {}) const {
    std::set<checkpoint_set> kept(needed.begin(), needed.end());
    checkpoint_set latest;
    for (auto const& set : needed) latest = run_.owns(set) ? std::max(latest, set) : latest;
    for (auto const& [set, ranks] : all_) latest = run_.owns(set) ? std::max(latest, set) : latest;
    kept.insert(latest);
    for (auto const* files : {&sites_->at(site), &all_}) {
      auto const sets = complete_in_history(*files);
      kept.insert(sets.end() - std::min(std::ssize(sets), std::ptrdiff_t{keep} + 1), sets.end());
    }
    auto const newest = newest_of(all_);
    std::vector<checkpoint_set> result;
    for (auto const& [set, ranks] : sites_->at(site)) {
      bool const is_replaced =
          set < newest && set.step <= newest.step && (history_.contains(set) || is_leftover(set));
      if (!kept.contains(set) && (run_.owns(set) || is_replaced)) result.push_back(set);
    }
    return result;
  }

 private:
  [[nodiscard]] std::vector<checkpoint_set> complete_in_history(
      checkpoint_files const& files) const {
    auto sets = complete_sets(files);
    std::erase_if(sets, [&](checkpoint_set const& set) { return !history_.contains(set); });
    return sets;
  }
  [[nodiscard]] checkpoint_set newest_of(checkpoint_files const& files) const {
    auto const sets = complete_in_history(files);
    return sets.empty() ? checkpoint_set{} : sets.back();
  }
  //! Returns whether a killed save has left `set`, in a run of the history or in one that began
  //! there. What a rollback has abandoned does not count, since an absent site may complete it.
  [[nodiscard]] bool is_leftover(checkpoint_set const& set) const {
    if (set.run >= run_.number || is_complete(set, all_.at(set))) return false;
    if (rollbacks_of(*records_, set) < history_.rollbacks()) return false;
    if (history_.passes_through(run_of(set))) return true;
    auto const found = records_->find(run_of(set));
    return found != records_->end() && found->second.parent.ranks > 0 &&
           history_.contains(found->second.parent);
  }

  files_by_site const* sites_;
  run_records const* records_;
  run_record run_;
  run_history history_;
  checkpoint_files all_;
};

}  // namespace scape::detail
