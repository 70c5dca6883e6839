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
#include <scape/detail/checkpoint/run_files.hpp>
#include <scape/detail/checkpoint/superseded.hpp>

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
  [[noreturn]] void refuse_foreign(caller who, checkpoint_set const& set) const {
    fail_checkpoint(who, "'" + path.string() + "' holds a checkpoint of another training, " +
                             file(set, 0).filename().string() +
                             "; go on from it, or use a folder of its own");
  }
  //! Throws if another job has taken the folder.
  void expect_no_rival(caller who, checkpoint_listing const& there) const {
    auto const rival =
        rival_run(there.sets, there.records, run.record, run.is_recorded ? nullptr : &run.seen);
    if (!rival) return;
    fail_checkpoint(who, concat({"another training saves to '", path.string(), "', as run-",
                                 rival->first, "-", rival->second,
                                 "; restart only one of the jobs, or give each its own folder"}));
  }

  [[nodiscard]] checkpoint_listing list(caller who) const {
    auto there = list_checkpoints(who, path, run.record);
    there.records = read_run_records(who, path);
    return there;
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
    files_by_site const sites{{0, there}};
    for (auto const& set : retention(sites, run.records, run.record).to_delete(0, keep, {&now, 1}))
      remove_own_files(who, path, set, there.at(set));
  }

  //! Moves the sets that the run does not continue to "superseded", once it has a complete one.
  void set_aside(checkpoint_files const& there) const {
    files_by_site const sites{{0, there}};
    checkpoint_files files;
    for (auto const& set : retention(sites, run.records, run.record).to_set_aside(0))
      files[set] = there.at(set);
    move_checkpoints(path, superseded_folder(path), files);
  }

  //! Enters the run in the folder, which bars all earlier runs from saving. What those have saved
  //! after failures, beyond the step to which this run goes back, moves to "superseded".
  void record_run(caller who) const {
    write_run_records(who, path, run.records);
    checkpoint_files later;
    for (auto const& each : list_interrupted(who, path)) {
      if (each.set.step <= run.last || each.set.run >= run.record.number) continue;
      for (auto const& [rank, named] : each.files) later[named].insert(rank);
    }
    move_checkpoints(interrupted_folder(path), interrupted_folder(superseded_folder(path)), later);
  }

  //! Lists the folder into `there` before a run begins, and reports the highest run number and the
  //! newest complete set up to step `last`. If training should instead resume from a set that was
  //! saved after a failure, that set is stored in `*failure`.
  checkpoint_report scan(caller who, checkpoint_listing& there,
                         std::int64_t last = any_checkpoint_step,
                         interrupted_set* failure = nullptr) const {
    return attempt(checkpoint_outcome::failed, [&](checkpoint_report& r) {
      there = list(who);
      if (!there.sets.empty()) r.runs = there.sets.rbegin()->first.run;
      if (!there.records.empty()) r.runs = std::max(r.runs, there.records.rbegin()->second.number);
      auto const interrupted = list_interrupted(who, path);
      if (!interrupted.empty()) r.runs = std::max(r.runs, interrupted.back().set.run);
      if (r.runs >= most_checkpoint_runs) {
        fail_checkpoint(
            who, "'" + path.string() + "' has a file of run " + std::to_string(r.runs) +
                     ", the highest run number, after which none can come; use a new folder");
      }
      if (auto const all = checkpoints_to_try({{0, there.sets}}, there.records, last); !all.empty())
        r.next = all.front();
      for (auto const& each : interrupted) {
        if (failure == nullptr || each.set.step > last || !each.follows(r.next)) continue;
        *failure = each;
        r.interrupted = true;
      }
      r.id = std::random_device()();
    });
  }
  //! Begins a run in memory alone. `ranks` has all ranks' reports of scan(), and the other
  //! arguments are those of next_run().
  void begin_run(std::span<checkpoint_report const> ranks, files_by_site const& sites,
                 run_records const& records, checkpoint_set const& parent, std::int64_t last) {
    auto record = next_run(sites, records, static_cast<std::uint32_t>(ranks[0].id), parent, last);
    // The listings of a shared folder may differ, and the ranks need one number.
    record.number = 1 + std::ranges::max(ranks, {}, &checkpoint_report::runs).runs;
    run = {.record = record,
           .records = records,
           .seen = union_of(sites),
           .last = last,
           .saved = parent.step - 1};
    run.records[record.key()] = record;
  }
};

}  // namespace scape::detail
