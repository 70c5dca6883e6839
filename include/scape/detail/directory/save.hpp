// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The collective part of checkpoint_directory::save().

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <iterator>
#include <optional>
#include <ostream>
#include <span>
#include <vector>

#include <scape/checkpoint_set.hpp>
#include <scape/detail/base/warning.hpp>
#include <scape/detail/checkpoint/residual_mean.hpp>
#include <scape/detail/checkpoint/sound_weights.hpp>
#include <scape/detail/checkpoint/superseded.hpp>
#include <scape/detail/directory/call.hpp>
#include <scape/detail/optimizer/serialization.hpp>

namespace scape::detail {

//! Returns the set from which ranks that begin a run at `step`, without a load, go on. `met` has
//! each rank's last run, and `newest` is the newest of them. If the ranks have saved in runs that
//! went on apart, the files do not say whose weights have prevailed, and the result is no set.
[[nodiscard]] inline checkpoint_set predecessor_of(run_records const& records,
                                                   std::span<checkpoint_report const> met,
                                                   checkpoint_set const& newest,
                                                   std::int64_t step) {
  checkpoint_set const parent{newest.run, step, newest.id, 1};
  run_history const history(records, {.number = newest.run + 1, .parent = parent});
  bool const were_apart = std::ranges::any_of(met, [&](checkpoint_report const& rank) {
    return rank.is_recorded && run_of(rank.next) != run_of(newest) && !history.contains(rank.next);
  });
  return newest.run == 0 || were_apart ? checkpoint_set{} : parent;
}

//! Saves a healthy optimizer. Weights is a pointer or a tensor table.
template <class Optimizer, class Weights>
class whole_save {
 public:
  //! `call` must outlive the object.
  whole_save(directory_call<Optimizer> const& call, Weights const& weights)
      : call_(&call), who_(call.who()), folder_(&call.folder()), weights_(weights) {}

  //! Collective. The optimizer's hasher must have been started on the weights.
  void run(saved_residuals residuals) {
    auto& run = folder_->run;
    if (run.record.number == 0) run = call_->stored_run();
    auto const met = meet(residuals);  // It waits for the stream.
    expect_sound_weights();
    if (residuals == saved_residuals::mean) average_residuals();
    sites_ = call_->sites_of(met);
    auto const step = call_->optimizer().calls();
    bool const regrouped = have_regrouped(met);
    if (regrouped || run.record.number == 0 || step <= run.saved)
      begin_run(met, step, regrouped ? any_checkpoint_step : step);
    if (!run.is_recorded) claim_folder();
    now_ = {run.record.number, step, run.record.id, who_.size};
    run.saved = now_.step;  // All ranks note it, also where the save fails.
    run.job = call_->state().origin.job;
    call_->stored_run() = run;

    checkpoint_listing there;
    std::exception_ptr failure;
    try {
      there = write_file();
    } catch (peer_error const&) {
      throw;
    } catch (...) {  // This rank alone has failed, and the others are waiting for it.
      failure = std::current_exception();
    }
    report own;
    own.has_written = !failure;
    auto const savers = call_->gather_reports(own);  // Every rank now finds the others' files.
    if (sites_) sites_->complete(now_, failure);
    if (failure) std::rethrow_exception(failure);
    if (std::ranges::all_of(savers, &report::has_written)) prune(there);
  }

 private:
  using report = checkpoint_report;
  using backend = typename directory_call<Optimizer>::backend;

  [[nodiscard]] caller in_site() const { return sites_ ? sites_->in_site() : who_; }

  //! Collective, since a set without all ranks' files is of no use.
  [[nodiscard]] std::vector<report> meet(saved_residuals residuals) const {
    bool const mean = residuals == saved_residuals::mean;
    expect(mean || residuals == saved_residuals::per_rank, who_,
           "residuals is neither per_rank nor mean");
    if (mean) call_->state().expect_ready(who_, call_->ctx());
    auto const& run = folder_->run;
    report own;
    own.residuals = residuals;
    own.next = {run.record.number, run.saved, run.record.id};
    own.is_recorded = run.is_recorded;
    // Ranks that go on apart would otherwise give different files the same names.
    own.regrouped = run.job != call_->state().origin.job;
    auto ranks = call_->meet(own);
    for (auto const& rank : ranks) {
      expect(rank.residuals == residuals, who_,
             "only some ranks save the residuals' mean; pass the same value on all");
    }
    return ranks;
  }

  //! Collective. Each rank checks the shard that it would save, and the hashes cover the rest.
  void expect_sound_weights() const {
    auto const& state = call_->state();
    auto const rank = call_->share().optimizer.rank();
    auto const begin = state.layout.begin(rank);
    auto const shard =
        runs_within(state.where.runs, {begin, begin + state.layout.shard_size(rank)});
    auto const hash = state.hasher.result(who_);
    expect_equal_weights(who_, call_->on_all([&](report& own) {
      own.weights = hash;
      expect_finite_weights(who_, state.model(), shard, weights_, backend::copy);
    }));
  }

  //! Returns whether the ranks have changed since their last save.
  [[nodiscard]] bool have_regrouped(std::span<report const> met) const {
    return call_->state().origin.generation > 0 &&
           std::ranges::any_of(
               met, [&](report const& rank) { return rank.regrouped || rank.next != met[0].next; });
  }

  //! Collective. A round is about as long as a sparse step's message, which the link has carried.
  void average_residuals() {
    auto& state = call_->state();
    auto const round_bytes =
        std::clamp(at(state.layout.size() / 8), std::size_t{256} << 10, exchange_round_bytes);
    mean_ = call_->between_replicas([&] {
      return mean_state(who_, call_->ctx(), *state.comm, state.where,
                        view_of(who_, state, call_->ctx()), round_bytes);
    });
  }

  //! Collective. Begins a run at `step` without a load. `last` is the argument of next_run().
  void begin_run(std::span<report const> met, std::int64_t step, std::int64_t last) {
    auto const newest = std::ranges::max(met, {}, &report::next).next;
    auto const& run = folder_->run;
    if (newest.run > 0) {
      call_->on_all([&](report&) {
        if (!run.record.owns(newest)) return;
        folder_->expect_no_rival(who_, folder_->list(who_));
        if (!run.is_recorded) folder_->record_run(who_);  // It links the new run to the load.
      });
    }
    checkpoint_listing there;
    auto const ranks = call_->gather_reports(folder_->scan(who_, there));
    for (auto const& rank : ranks) {
      // Without a run in the names, only a later step reveals another training.
      if (migrations::is_runless(rank.next) && rank.next.step <= step) continue;
      if (newest.run == 0 && rank.next.ranks > 0) folder_->refuse_foreign(who_, rank.next);
    }
    auto const records = sites_ ? sites_->all_records(there) : there.records;
    auto const folders = sites_ ? sites_->by_site(sites_->inventory(there.sets, false))
                                : files_by_site{{0, there.sets}};
    folder_->begin_run(ranks, folders, records, predecessor_of(records, met, newest, step), last);
    if (!sites_) call_->expect_shared();
    if (auto const text = describe_superseded(folders, run); who_.rank == 0 && !text.empty())
      warn(who_, concat({"training goes on from step ", step, ": ", text}));
  }

  //! Collective. Records the run before its first file, unless another job has the folder. Of two
  //! jobs that do so at once, at least one then finds the other's record in write_file().
  void claim_folder() const {
    call_->stored_run() = folder_->run;  // After a failure, the record must not seem a rival's.
    call_->on_all([&](report&) { folder_->expect_no_rival(who_, folder_->list(who_)); });
    call_->on_all([&](report&) {
      if (in_site().rank == 0) folder_->record_run(who_);
    });
    folder_->run.is_recorded = true;
  }

  //! Writes this rank's file. Returns what the folder had before, and whether it has the marker of
  //! a first save.
  [[nodiscard]] checkpoint_listing write_file() const {
    auto there = folder_->list(who_);
    folder_->expect_no_rival(who_, there);
    for (auto const& name : there.unfinished) remove_abandoned(name);
    // What failed saves have left goes first, which makes room and keeps the folder bounded.
    folder_->discard(in_site(), there.sets, now_);
    bool const first_save = who_.size > 1 && there.complete().empty();
    auto const own = call_->share();
    auto const write = [&](std::ostream& out) {
      write_part(who_, out, own.part);
      write_weights(who_, out, now_, own.optimizer.parameters(), call_->state().where.runs,
                    own.optimizer.rank(), weights_, backend::copy);
      mean_ ? mean_->save(who_, out) : own.optimizer.save(call_->ctx(), out);
    };
    write_rank_file(who_, folder_->path, now_, write, first_save);
    there.first_save = there.first_save || first_save;
    return there;
  }

  //! Deletes what the complete new set has replaced. `there` is the result of write_file().
  void prune(checkpoint_listing& there) const {
    if (there.first_save) folder_->end_first_save(who_);
    auto before = there.complete();
    add_complete(there.sets, now_);
    folder_->discard(in_site(), there.sets, now_);
    if (in_site().rank != 0) return;
    folder_->set_aside(there.sets);
    run_history const history(folder_->run.records, folder_->run.record);
    std::erase_if(before, [&](checkpoint_set const& set) { return !history.contains(set); });
    if (before.empty()) return;
    remove_interrupted(who_, folder_->path, [&](interrupted_set const& each) {
      return each.set.step <= before.back().step;
    });
  }

  directory_call<Optimizer> const* call_;
  caller who_;
  checkpoint_folder* folder_;
  Weights weights_;
  std::optional<mean_state> mean_;
  std::optional<site_folders> sites_;
  checkpoint_set now_;
};

template <class Optimizer, class Weights>
void save_whole(directory_call<Optimizer> const& call, Weights const& weights,
                saved_residuals residuals) {
  auto const all = call.template checked_weights<false>(weights);
  call.state().hasher.start(call.who(), call.ctx(), all.data());
  whole_save(call, runs_of(all)).run(residuals);
}

//! Saves what a failed step has left, without asking any peer.
template <class Optimizer, class Weights>
void save_interrupted(directory_call<Optimizer> const& call, Weights const& weights) {
  auto const who = call.who();
  auto& state = call.state();
  auto& folder = call.folder();
  auto const copy = directory_call<Optimizer>::backend::copy;
  auto const reached = halt(who, state, call.ctx());
  auto const all = runs_of(call.template checked_weights<false>(weights));
  expect_finite_weights(who, state.model(), state.where.runs, all, copy);
  auto& run = folder.run;
  if (run.record.number == 0) run = call.stored_run();
  if (run.record.number > 0) {
    folder.expect_no_rival(who, folder.list(who));
    if (!run.is_recorded) folder.record_run(who);
  } else if (state.origin.generation == 0) {
    for (auto const& set : folder.list(who).complete()) {
      if (!migrations::is_runless(set) || set.step > reached.calls())
        folder.refuse_foreign(who, set);
    }
  }
  checkpoint_set const now{std::max<std::int64_t>(run.record.number, 1), reached.calls(),
                           static_cast<std::uint32_t>(state.origin.job), who.size};
  write_rank_file(who, interrupted_folder(folder.path), now, [&](std::ostream& out) {
    write_part(who, out, state.where.part);
    for (int shard = 0; shard < state.ranks(); ++shard)
      write_weights(who, out, now, state.layout, state.where.runs, shard, all, copy);
    save_state(state, call.ctx(), out);
  });
}

}  // namespace scape::detail
