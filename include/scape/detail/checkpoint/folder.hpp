// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The operations on a checkpoint folder that need neither communication nor an optimizer. A "set"
//! is one checkpoint, which consists of one file per rank.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <random>
#include <span>
#include <string>
#include <system_error>
#include <vector>

#include <scape/detail/checkpoint/durable_file.hpp>
#include <scape/detail/checkpoint/interrupted_set.hpp>
#include <scape/detail/checkpoint/listing.hpp>
#include <scape/detail/checkpoint/report.hpp>

namespace scape::detail {

template <class Write>
void write_rank_file(caller who, std::filesystem::path const& folder, checkpoint_set const& set,
                     Write const& write, bool first_save = false) {
  auto const name = folder / checkpoint_file_name(set, who.rank);
  try {
    std::filesystem::create_directories(folder);
    if (first_save) create_if_missing(folder / first_save_marker);
    write_durably(name, write);
  } catch (std::system_error const& e) {
    fail_checkpoint(who, "cannot write '" + name.string() + "': " + e.code().message());
  }
}

struct checkpoint_folder {
  std::filesystem::path path;
  int keep = 1;
  checkpoint_run run = {};

  [[nodiscard]] std::filesystem::path file(checkpoint_set const& set, int rank) const {
    return path / checkpoint_file_name(set, rank);
  }
  void expect_own(caller who, checkpoint_set const& set) const {
    if (set.ranks == 0 || run.owns(set)) return;
    fail_checkpoint(who, "'" + path.string() + "' holds a checkpoint of another training, " +
                             file(set, 0).filename().string() +
                             "; go on from it, or use a folder of its own");
  }

  [[nodiscard]] checkpoint_listing list(caller who) const {
    return list_checkpoints(who, path, run);
  }

  //! Throws if the folder has checkpoint files but no complete set.
  void expect_usable_or_empty(caller who, checkpoint_listing const& there) const {
    if (!there.complete().empty()) return;
    auto const why = there.why_not_empty();
    if (why.empty()) return;
    fail_checkpoint(who, "no checkpoint can be used in '" + path.string() + "': " + why +
                             "; restore the files, or empty the folder to start from step 0");
  }
  //! Given every rank's report on reading `set`, returns why the set is unusable, or "" if it is
  //! intact.
  [[nodiscard]] std::string why_unusable(checkpoint_set const& set,
                                         std::span<checkpoint_report const> ranks) const {
    std::uint64_t total = 0;
    for (auto const& rank : ranks) {
      if (rank.result == checkpoint_outcome::damaged) return rank.why.data();
      total += rank.balance;
    }
    if (total == 0) return {};
    return "the ranks have read different bytes from the set of '" + file(set, 0).string() +
           "'; a copy of a file is corrupt, or the ranks' layouts or options differ";
  }

  //! Deletes the first_save_marker file once the folder holds a complete checkpoint.
  void end_first_save(caller who) const {
    if (list(who).complete().empty()) return;
    std::error_code ignored;  // the next save tries again
    std::filesystem::remove(path / first_save_marker, ignored);
  }

  //! Deletes this rank's share of the sets that are no longer kept, while `now` is being saved.
  void discard(caller who, checkpoint_files const& there, checkpoint_set const& now) const {
    for (auto const& set : checkpoints_to_delete({{0, there}}, 0, run, keep, {&now, 1}))
      remove_own_files(who, path, set, there.at(set));
  }

  //! Lists the folder into `there` before a run begins, and reports the highest run number and the
  //! newest complete set up to step `last`. If training should instead resume from a set that was
  //! saved after a failure, that set is stored in `*failure`.
  checkpoint_report scan(caller who, checkpoint_listing& there,
                         std::int64_t last = any_checkpoint_step,
                         interrupted_set* failure = nullptr) const {
    return attempt(checkpoint_outcome::failed, [&](checkpoint_report& r) {
      there = list(who);
      for (auto const& name : there.unfinished) remove_abandoned(name);
      if (!there.sets.empty()) r.runs = there.sets.rbegin()->first.run;
      auto const interrupted = list_interrupted(who, path);
      if (!interrupted.empty()) r.runs = std::max(r.runs, interrupted.back().set.run);
      if (r.runs >= most_checkpoint_runs) {
        fail_checkpoint(
            who, "'" + path.string() + "' has a file of run " + std::to_string(r.runs) +
                     ", the highest run number, after which none can come; use a new folder");
      }
      if (auto const all = checkpoints_to_try({{0, there.sets}}, last); !all.empty())
        r.next = all.front();
      for (auto const& each : interrupted) {
        if (failure == nullptr || each.set.step > last || !each.follows(r.next)) continue;
        *failure = each;
        r.interrupted = true;
      }
      r.id = std::random_device()();
    });
  }
  void begin_run(std::span<checkpoint_report const> ranks, checkpoint_listing const& there,
                 checkpoint_set const& loaded, bool migrated) {
    run = {.id = static_cast<std::uint32_t>(ranks[0].id),
           .loaded = loaded,
           .seen = there.sets,
           .migrated = migrated};
    for (auto const& rank : ranks) run.number = std::max(run.number, rank.runs + 1);
  }
};

}  // namespace scape::detail
