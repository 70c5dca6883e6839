// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What a load does to the folders, apart from reading: it offers one checkpoint after the other,
//! and at the end sets aside and reports those that it has passed over.

#include <cstdint>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include <scape/checkpoint_set.hpp>
#include <scape/detail/base/warning.hpp>
#include <scape/detail/checkpoint/folder.hpp>
#include <scape/detail/checkpoint/site_choice.hpp>
#include <scape/detail/checkpoint/superseded.hpp>

namespace scape::detail {

//! With sites, all ranks make the same plan. In a shared folder, their listings may differ while
//! another job writes to it, so they follow rank 0.
class load_plan {
 public:
  //! With `sites`, the constructor is collective. `there` and `failure` are the results of
  //! checkpoint_folder::scan() up to step `last`. `folder` and `sites` must outlive the object.
  load_plan(caller who, checkpoint_folder const& folder, std::optional<site_folders> const& sites,
            checkpoint_listing there, interrupted_set failure, std::int64_t last)
      : who_(who),
        folder_(&folder),
        sites_(sites ? &*sites : nullptr),
        there_(std::move(there)),
        failure_(std::move(failure)),
        last_(last) {
    if (sites) {
      choice_.emplace(*sites, there_.sets, last);
      failure_ = choice_->interrupted().value_or(interrupted_set{});
    }
    folders_ = choice_ ? choice_->folders() : files_by_site{{0, there_.sets}};
    untried_ = choice_ ? choice_->order() : checkpoints_to_try(folders_, last);
    offers_failure_ = !failure_.files.empty();
  }

  [[nodiscard]] checkpoint_listing const& listing() const noexcept { return there_; }
  [[nodiscard]] interrupted_set const& failure() const noexcept { return failure_; }
  //! Names this rank's next candidate in `report`.
  void offer(checkpoint_report& report) const {
    report.interrupted = offers_failure_;
    report.next = untried_.empty() ? checkpoint_set{} : untried_.front();
  }

  //! Collective. Brings the candidate that rank 0 has offered to all sites, and returns it.
  checkpoint_set begin_attempt(checkpoint_report const& chosen) {
    offers_failure_ = false;
    is_interrupted_ = chosen.interrupted;
    if (!is_interrupted_) std::erase(untried_, chosen.next);
    // The files of a failed step name no run, so the newest complete set stands for theirs.
    anchor_ = chosen.next.ranks > 0 ? chosen.next : failure_.set;
    if (choice_) {
      superseded().link();  // A copy would make this site's other sets look like predecessors.
      is_interrupted_ ? choice_->fetch(failure_) : choice_->fetch(chosen.next);
    }
    return is_interrupted_ ? failure_.set : chosen.next;
  }
  //! Undoes begin_attempt(), for a candidate that has proved unusable.
  void abandon_attempt() {
    if (!choice_) return;
    choice_->discard_copies();
    // Another rank's copies may outlive a kill, so the links stay until the next collective.
    sites_->meet();
    superseded().unlink();
  }

  //! Ends a load whose last candidate was usable. It brings listing() up to date, and says in
  //! `result` and in a warning what the load has passed over.
  void finish(loaded_checkpoint& result) {
    superseded().move();
    set_aside_later_failures();
    for (auto const& set : checkpoints_to_set_aside(folders_, site(), anchor_))
      there_.sets.erase(set);  // The run then never deletes a file that could not be moved.
    if (choice_ && !is_interrupted_) add_complete(there_.sets, result.set);
    if (choice_) sites_->note_resumption(anchor_);

    auto& text = result.passed_over;
    if (choice_) add_note(text, choice_->describe_skipped(result.set.step));
    if (!is_interrupted_) add_note(text, describe_incomplete(folders_, result.set, last_));
    add_note(text, describe_superseded(folders_, anchor_));
    migrations::note_later_runless(
        there_.complete(last_), [&](auto const& set) { return folder_->file(set, 0); }, result);
    warn_of(result.set.step, text);
  }
  //! Ends a load that has found no checkpoint.
  void finish_empty() const { warn_of(0, describe_incomplete(folders_, {}, last_)); }

 private:
  [[nodiscard]] int site() const noexcept { return sites_ != nullptr ? sites_->site() : 0; }
  //! The first rank of a site moves all files, because the others' listings may be later.
  [[nodiscard]] bool moves_files() const noexcept { return who_.rank == site(); }
  [[nodiscard]] caller alone() const noexcept { return {who_.operation, 0, 1}; }

  [[nodiscard]] superseded_files superseded() const {
    return {alone(), folder_->path, superseded_folder(folder_->path),
            moves_files() ? files_to_set_aside(folders_, site(), anchor_) : checkpoint_files{}};
  }
  void set_aside_later_failures() const try {
    if (!moves_files() || last_ == any_checkpoint_step) return;
    checkpoint_files files;
    for (auto const& each : list_interrupted(who_, folder_->path)) {
      if (each.set.step <= last_) continue;
      for (auto const& [rank, named] : each.files) files[named].insert(rank);
    }
    superseded_files(alone(), interrupted_folder(folder_->path),
                     interrupted_folder(superseded_folder(folder_->path)), files)
        .move();
  } catch (checkpoint_error const&) {  // NOLINT(bugprone-empty-catch): the load has succeeded
  }
  void warn_of(std::int64_t step, std::string const& passed_over) const {
    if (who_.rank != 0 || passed_over.empty()) return;
    warn(who_, concat({"training resumes from step ", step, ", and passes over other files in '",
                       folder_->path.string(), "': ", passed_over}));
  }

  caller who_;
  checkpoint_folder const* folder_;
  site_folders const* sites_;
  checkpoint_listing there_;
  interrupted_set failure_;
  std::int64_t last_;
  std::optional<site_choice> choice_;
  files_by_site folders_;
  std::vector<checkpoint_set> untried_;
  checkpoint_set anchor_;  // The sites set aside what does not lead to this set.
  bool offers_failure_ = false, is_interrupted_ = false;
};

}  // namespace scape::detail
