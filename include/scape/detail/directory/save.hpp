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

//! Returns the set from which ranks that begin a run without a load go on, and notes in `folders`
//! which sites were in its run. `met` has each rank's last run, and `now` is of the newest of them.
[[nodiscard]] inline checkpoint_set predecessor_of(files_by_site& folders,
                                                   site_folders const& sites,
                                                   std::span<checkpoint_report const> met,
                                                   checkpoint_set const& now) {
  for (std::size_t rank = 0; rank < met.size(); ++rank) {
    if (is_same_run(met[rank].next, now)) folders[sites.site_of(rank)].try_emplace(now);
  }
  for (std::size_t rank = 0; rank < met.size(); ++rank) {
    auto const& own = met[rank].next;
    if (own.run == 0 || is_same_run(own, now)) continue;
    // The sites have trained apart, and the files do not say whose weights have prevailed.
    if (std::ranges::any_of(checkpoints_to_set_aside(folders, sites.site_of(rank), now),
                            [&](checkpoint_set const& set) { return is_same_run(set, own); }))
      return {most_checkpoint_runs, now.step, 0, now.ranks};
  }
  return now;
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
    if (run.number == 0) run = call_->stored_run();
    auto const met = meet(residuals);  // It waits for the stream.
    expect_sound_weights();
    join_runs(met);
    if (residuals == saved_residuals::mean) average_residuals();
    sites_ = call_->sites_of(met);
    now_ = {run.number, call_->optimizer().calls(), run.id, who_.size};
    if (now_.run == 0 || now_.step <= run.saved) begin_run(met);  // It is new, or has gone back.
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
    own.next = {run.number, run.saved, run.id};
    // Sites that go on apart would otherwise give different files the same names.
    own.regrouped =
        call_->disk() == checkpoint_disk::per_site && run.job != call_->state().origin.job;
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

  //! Makes ranks that have regrouped from different runs begin the next one together.
  void join_runs(std::span<report const> met) const {
    auto const [oldest, newest] = std::ranges::minmax(met, {}, &report::next);
    bool const apart = oldest.next < newest.next || std::ranges::any_of(met, &report::regrouped);
    if (call_->state().origin.generation == 0 || !apart) return;
    folder_->run = checkpoint_run{.number = newest.next.run,
                                  .id = newest.next.id,
                                  .migrated = folder_->run.migrated,
                                  .saved = any_checkpoint_step};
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

  //! Collective. Gives `now_` a new run.
  void begin_run(std::span<report const> met) {
    checkpoint_listing there;
    auto const ranks = call_->gather_reports(folder_->scan(who_, there));
    if (now_.run == 0) {
      for (auto const& rank : ranks) {
        // Without a run in the names, only a later step reveals another training.
        if (migrations::is_runless(rank.next) && rank.next.step <= now_.step) continue;
        folder_->expect_own(who_, rank.next);
      }
    } else {
      keep_superseded(met, there.sets);
    }
    auto const sets = there.complete();
    auto const later = std::ranges::lower_bound(sets, now_);
    folder_->begin_run(ranks, there, later == sets.begin() ? checkpoint_set{} : *std::prev(later),
                       folder_->run.migrated);
    if (!sites_) call_->expect_shared();
    now_.run = folder_->run.number;
    now_.id = folder_->run.id;
  }

  //! Collective. Links the sets that the new run does not continue into "superseded". They also
  //! stay in the folder until they are pruned, so that a site always has a set to restart from.
  void keep_superseded(std::span<report const> met, checkpoint_files const& there) const {
    files_by_site folders{{0, there}};
    auto from = now_;
    if (sites_) {
      folders = sites_->by_site(sites_->inventory(there));
      from = predecessor_of(folders, *sites_, met, now_);
    } else {
      folders[0].try_emplace(now_);
    }
    superseded_files const files(in_site(), folder_->path, superseded_folder(folder_->path),
                                 files_to_set_aside(folders, sites_ ? sites_->site() : 0, from));
    if (!files.link()) files.move();
    if (sites_ && from == now_) sites_->note_resumption(now_);
    if (auto const text = describe_superseded(folders, from); who_.rank == 0 && !text.empty())
      warn(who_, concat({"training goes on from step ", now_.step, ": ", text}));
    call_->gather_reports({});  // No rank writes before all have kept their share.
  }

  //! Writes this rank's file. Returns what the folder had before, and whether it has the marker of
  //! a first save.
  [[nodiscard]] checkpoint_listing write_file() const {
    auto there = folder_->list(who_);
    for (auto const& set : there.complete()) {
      if (set.run >= folder_->run.number) folder_->expect_own(who_, set);
    }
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
    auto const before = there.complete();
    add_complete(there.sets, now_);
    folder_->discard(in_site(), there.sets, now_);
    if (in_site().rank != 0 || before.empty()) return;
    remove_interrupted(who_, folder_->path,
                       [&](interrupted_set const& set) { return !set.follows(before.back()); });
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
  if (folder.run.number == 0) folder.run = call.stored_run();
  if (folder.run.number == 0 && state.origin.generation == 0) {
    for (auto const& set : folder.list(who).complete()) {
      if (!migrations::is_runless(set) || set.step > reached.calls()) folder.expect_own(who, set);
    }
  }
  checkpoint_set const now{std::max<std::int64_t>(folder.run.number, 1), reached.calls(),
                           static_cast<std::uint32_t>(state.origin.job), who.size};
  write_rank_file(who, interrupted_folder(folder.path), now, [&](std::ostream& out) {
    write_part(who, out, state.where.part);
    for (int shard = 0; shard < state.ranks(); ++shard)
      write_weights(who, out, now, state.layout, state.where.runs, shard, all, copy);
    save_state(state, call.ctx(), out);
  });
}

}  // namespace scape::detail
