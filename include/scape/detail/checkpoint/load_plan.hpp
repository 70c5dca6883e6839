// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Offers a load one checkpoint after the other, and reports those that it has passed over.

#include <cstdint>
#include <optional>
#include <span>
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
  load_plan(caller who, checkpoint_folder& folder, std::optional<site_folders> const& sites,
            checkpoint_listing there, interrupted_set failure, std::int64_t last)
      : who_(who),
        folder_(&folder),
        there_(std::move(there)),
        failure_(std::move(failure)),
        last_(last) {
    if (sites) {
      choice_.emplace(*sites, there_, last);
      failure_ = choice_->interrupted().value_or(interrupted_set{});
    }
    folders_ = choice_ ? choice_->folders() : files_by_site{{0, there_.sets}};
    untried_ = choice_ ? choice_->order() : checkpoints_to_try(folders_, there_.records, last);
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
    parent_ = chosen.next;
    if (choice_) is_interrupted_ ? choice_->fetch(failure_) : choice_->fetch(chosen.next);
    return is_interrupted_ ? failure_.set : chosen.next;
  }
  //! Undoes begin_attempt(), for a candidate that has proved unusable.
  void abandon_attempt() {
    if (choice_) choice_->discard_copies();
  }

  //! Ends a load whose last candidate was usable, and begins a run. `scans` has all ranks' reports
  //! of checkpoint_folder::scan(). `result` and a warning say what the load has passed over.
  void finish(std::span<checkpoint_report const> scans, loaded_checkpoint& result) const {
    begin_run(scans, parent_);
    auto& text = result.passed_over;
    if (choice_) add_note(text, choice_->describe_skipped(result.set.step));
    if (!is_interrupted_) add_note(text, describe_incomplete(folders_, result.set, last_));
    add_note(text, describe_superseded(folders_, folder_->run));
    migrations::note_later_runless(
        there_.complete(last_), [&](auto const& set) { return folder_->file(set, 0); }, result);
    warn_of(result.set.step, text);
  }
  //! Ends a load that has found no checkpoint.
  void finish_empty(std::span<checkpoint_report const> scans) const {
    begin_run(scans, {});
    auto text = describe_incomplete(folders_, {}, last_);
    add_note(text, describe_superseded(folders_, folder_->run));
    warn_of(0, text);
  }

 private:
  void begin_run(std::span<checkpoint_report const> scans, checkpoint_set const& parent) const {
    folder_->begin_run(scans, folders_, choice_ ? choice_->records() : there_.records, parent,
                       last_);
  }
  void warn_of(std::int64_t step, std::string const& passed_over) const {
    if (who_.rank != 0 || passed_over.empty()) return;
    warn(who_, concat({"training resumes from step ", step, ", and passes over other files in '",
                       folder_->path.string(), "': ", passed_over}));
  }

  caller who_;
  checkpoint_folder* folder_;
  checkpoint_listing there_;
  interrupted_set failure_;
  std::int64_t last_;
  std::optional<site_choice> choice_;
  files_by_site folders_;
  std::vector<checkpoint_set> untried_;
  checkpoint_set parent_;  // A run that begins after the last attempt continues this set.
  bool offers_failure_ = false, is_interrupted_ = false;
};

}  // namespace scape::detail
