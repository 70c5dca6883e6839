// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A training's checkpoints as files in a folder, for every optimizer and backend. For Unix.
//! This is what the ranks do together; detail/checkpoint/folder.hpp has what each does alone.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <filesystem>
#include <iterator>
#include <limits>
#include <optional>
#include <ostream>
#include <random>
#include <span>
#include <stdexcept>
#include <string>
#include <system_error>
#include <utility>
#include <vector>

#include <scape/checkpoint_set.hpp>
#include <scape/context/host.hpp>
#include <scape/detail/base/warning.hpp>
#include <scape/detail/checkpoint/folder.hpp>
#include <scape/detail/checkpoint/migrations/custom_optimizer.hpp>
#include <scape/detail/checkpoint/rank_file.hpp>
#include <scape/detail/checkpoint/residual_mean.hpp>
#include <scape/detail/checkpoint/set_reader.hpp>
#include <scape/detail/checkpoint/site_choice.hpp>
#include <scape/detail/checkpoint/sites.hpp>
#include <scape/detail/checkpoint/staged_weights.hpp>
#include <scape/detail/comm/gather_values.hpp>
#include <scape/detail/optimizer/internals.hpp>
#include <scape/detail/optimizer/serialization.hpp>
#include <scape/detail/optimizer/step_order.hpp>
#include <scape/detail/optimizer/tensor_tables.hpp>
#include <scape/error.hpp>
#include <scape/float16.hpp>
#include <scape/gather.hpp>
#include <scape/hierarchy.hpp>
#include <scape/layout.hpp>

namespace scape {

//! A folder that all ranks see, on one machine or on a shared file system. Every rank has an object
//! of its own, for as long as it trains.
//!
//! With checkpoint_disk::per_site, the ranks may see different folders, which must be writable.
//! Those that see the same one form a site. save() then sends every file to the other sites over
//! the optimizer's communicators, so that each site can load() alone.
//!
//! A file "run-<r>-<id>.step-<s>.rank-<p>-of-<P>.scape" holds this rank's shard of the weights and
//! the optimizer's state. It is complete or not there, whatever happens while it is written. A set
//! is complete when the files of all its ranks are there, so a rank that dies while it saves leaves
//! the sets before untouched. An optimizer's first save() to the folder, and every load(),
//! begins a run; files of two runs never make a set.
//!
//! Files "step-<s>.rank-<p>-of-<P>.scape", without a run, load too, and count as older than every
//! run. Only a training that has loaded them prunes them.
//!
//! Weights are float or 16-bit, in the memory of the optimizer's context. They are flat or
//! a table of tensors, as its steps take them. Files hold them as floats, and
//! do not depend on that choice; loading rounds those that the type cannot represent. On CUDA,
//! save() and load() wait for the stream, use the scratch memory, and throw argument_error during a
//! capture.
class checkpoint_directory {
 public:
  //! For load(): the newest set, whatever its step.
  static constexpr std::int64_t any_step = std::numeric_limits<std::int64_t>::max();
  //! `keep`: older complete sets that stay beside the one that was written last, at least 1. While
  //! one is written, there are keep + 2 on the disk. If the ranks pass different values of `disk`,
  //! save() and load() throw argument_error on all.
  explicit checkpoint_directory(std::filesystem::path folder, int keep = 1,
                                checkpoint_disk disk = checkpoint_disk::shared)
      : folder_{std::move(folder), keep}, disk_(disk) {
    detail::expect(disk == checkpoint_disk::shared || disk == checkpoint_disk::per_site,
                   "checkpoint_directory", "disk is neither shared nor per_site");
    detail::expect(keep >= 1, "checkpoint_directory",
                   [&] { return "keep is " + std::to_string(keep) + ", expected 1 or more"; });
    detail::expect(!folder_.path.empty(), "checkpoint_directory", "the folder has no name");
  }

  //! Writes this rank's file of the optimizer's step, then deletes its files of sets that are no
  //! longer kept. Every rank calls it after the same step, and waits until the others have
  //! written theirs or failed to. Throws checkpoint_error, and every set is still there, if the
  //! file cannot be written; and before that, if the folder cannot be read, or has a complete set
  //! of a run that began no earlier than this one: then two trainings save there, or a newer one
  //! has taken over. Rank 0 warns if the ranks' trained weights differ, since the files then mix
  //! them.
  //!
  //! With saved_residuals::mean the ranks average their residuals over the communicator first. The
  //! running job keeps its own; after a load() every rank has the mean. Ranks that pass different
  //! values all throw argument_error.
  //!
  //! With checkpoint_disk::per_site it returns once every site has the complete set. If any rank
  //! cannot write, all throw. The copies need up to 129 MiB of the context's memory.
  //!
  //! After a failed step it asks no peer, and writes what is left of this rank's state, with all
  //! its weights, into the subfolder "interrupted". If it finds a peer gone itself, it throws, and
  //! the next call does that.
  template <detail::library_optimizer Optimizer, detail::weights_range Weights>
  void save(typename Optimizer::context_type const& ctx, Optimizer& optimizer,
            Weights const& weights, saved_residuals residuals = saved_residuals::per_rank) {
    auto const who = caller_of("checkpoint_directory::save", optimizer);
    auto& state = detail::internals::part_state(optimizer);
    if (state.has_failed()) return save_interrupted(who, ctx, optimizer, weights);
    try {
      save_whole(who, ctx, optimizer, weights, residuals);
    } catch (argument_error const&) {
      throw;
    } catch (checkpoint_error const&) {
      throw;
    } catch (error const&) {
      state.order.fail();
      throw;
    }
  }
  //! For whatever converts to a span, such as {pointer, length}.
  template <detail::library_optimizer Optimizer>
  void save(typename Optimizer::context_type const& ctx, Optimizer& optimizer,
            std::span<float const> weights, saved_residuals residuals = saved_residuals::per_rank) {
    save<Optimizer, std::span<float const>>(ctx, optimizer, weights, residuals);
  }

  //! Restores weights and optimizer from the newest complete set whose files are whole and fit this
  //! optimizer, whatever its ranks, nodes and buckets; returns nothing if the folder has no
  //! checkpoint files, or only those of a first save that was interrupted. Collective: all ranks
  //! take the same set, or all throw checkpoint_error, and weights, optimizer and this object are
  //! as they were: if the folder or a file cannot be read, or if no set can be used. Deletes
  //! nothing but what killed processes had half written. Needs host memory for a second copy of
  //! this rank's state and shard of the weights. With `last`, for a training that goes back: only
  //! sets up to this step count, and once one is loaded, later ones are deleted. Changes in flight
  //! are applied here unless the next step is delayed. A set in "interrupted" comes first if it is
  //! the newest; the call then warns, and returns the ranks that are lost.
  //!
  //! With checkpoint_disk::per_site, each site offers its newest set, and the one with the latest
  //! step is copied to the sites that lack it. Sets of later runs with earlier steps move to the
  //! subfolder "superseded". A set in "interrupted" is used only if the sites together have all its
  //! ranks' files, or have no complete set. The call warns of all that it passes over.
  template <detail::library_optimizer Optimizer, detail::weights_range Weights>
  std::optional<loaded_checkpoint> load(typename Optimizer::context_type const& ctx,
                                        Optimizer& optimizer, Weights&& weights,
                                        std::int64_t last = any_step) {
    auto const who = caller_of("checkpoint_directory::load", optimizer);
    auto const all = checked_weights<true>(who, ctx, optimizer, weights);
    auto const local = share_of(optimizer);
    auto const met = meet(who, ctx, optimizer, {});  // so no rank is still saving
    auto const sites = sites_of(who, ctx, optimizer, met);
    auto const in_site = sites ? sites->in_site() : who;
    listing there;
    detail::interrupted_set failure;
    auto const first =
        gather_reports(who, ctx, optimizer, folder_.scan(who, there, last, &failure));
    auto untried = sites ? std::vector<checkpoint_set>() : there.complete(last);
    auto ranks = first;
    std::optional<detail::site_choice> choice;
    if (sites) choice.emplace(*sites, there.sets, last).fetch_next(ranks[0], failure);
    loaded_checkpoint result;
    while (ranks[0].interrupted || ranks[0].next.ranks > 0) {  // rank 0 chooses
      bool const interrupted = ranks[0].interrupted;
      result.set = interrupted ? failure.set : ranks[0].next;
      detail::staged_weights staged;
      std::optional<typename decltype(local)::loaded_state> state;
      auto own = detail::attempt(outcome::damaged, [&](report& r) {
        state.emplace(local.optimizer.start_load(ctx));
        auto const read = [&](auto reader) {
          staged = reader.read();
          r.balance = reader.balance();
        };
        interrupted ? read(detail::interrupted_reader(who, folder_.path, failure, state->loader_))
                    : read(detail::set_reader{who, folder_.path, result.set, state->loader_});
      });
      if (!interrupted)
        std::erase_if(untried, [&](checkpoint_set const& set) { return !(set < result.set); });
      if (!untried.empty()) own.next = untried.back();
      ranks = gather_reports(who, ctx, optimizer, own);
      auto const why = folder_.why_unusable(result.set, ranks);
      if (why.empty()) {
        local.optimizer.restore(*state);
        auto& replicas = *detail::internals::of(local.optimizer).comm;
        between_replicas(optimizer,
                         [&] { staged.all_gather(who, ctx, replicas, detail::runs_of(all)); });
        if constexpr (detail::has_parts<Optimizer>) optimizer.finish_load(ctx, all);
        if (!detail::internals::of(local.optimizer).delays()) optimizer.deliver(ctx, weights);
        if (choice) choice->finish(there, result);
        folder_.begin_run(first, there, result.set, detail::migrations::is_runless(result.set));
        for (auto const& [set, files] : there.sets) {
          if (set.step > last && folder_.run.may_delete(set, files))
            detail::remove_own_files(in_site, folder_.path, set, files);
        }
        if (in_site.rank == 0) {
          detail::remove_interrupted(who, folder_.path,
                                     [&](auto const& s) { return s.set.step > last; });
        }
        run_of(optimizer) = folder_.run;
        detail::migrations::note_later_runless(
            there.complete(last), [&](auto const& set) { return path(set, 0); }, result);
        return loaded_checkpoint{.set = result.set,
                                 .passed_over = std::move(result.passed_over),
                                 .lost = state->loader_.lost_ranks()};
      }
      auto& text = result.passed_over;
      text += (text.empty() ? "" : "; ") + why;
      if (choice) choice->fetch_next(ranks[0], failure);
    }
    for (auto const& rank : ranks) {
      if (rank.next.ranks == 0) continue;
      detail::fail_checkpoint(
          who, "a rank sees a checkpoint of step " + std::to_string(rank.next.step) + " in '" +
                   folder_.path.string() + "', and rank 0 sees none; " + disk_advice);
    }
    if (!result.passed_over.empty()) {
      detail::fail_checkpoint(who, "no checkpoint can be used; " + result.passed_over);
    }
    gather_reports(who, ctx, optimizer, detail::attempt(outcome::failed, [&](report&) {
                     folder_.expect_usable_or_empty(who, there);
                   }));
    folder_.begin_run(first, last == any_step ? there : listing{}, {},
                      false);  // later sets are to stay
    if (!sites) expect_shared(who, ctx, optimizer);
    run_of(optimizer) = folder_.run;
    return std::nullopt;
  }
  template <detail::library_optimizer Optimizer>
  std::optional<loaded_checkpoint> load(typename Optimizer::context_type const& ctx,
                                        Optimizer& optimizer, std::span<float> weights,
                                        std::int64_t last = any_step) {
    return load<Optimizer, std::span<float>&>(ctx, optimizer, weights, last);
  }

  //! Reads a folder that an earlier release wrote for an optimizer class of your own, on the host.
  //! It waits for no rank and deletes nothing. It takes the newest complete set, and throws
  //! checkpoint_error if that is corrupt or the folder has a run. The class needs
  //!
  //!     layout const& parameters();  int rank();
  //!     void load(host_context const&, std::istream&);                   // this rank's state
  //!     void load(host_context const&, std::span<std::istream* const>);  // on other ranks
  template <class Optimizer>
  std::optional<checkpoint_set> load(
      host_context const& ctx, Optimizer& optimizer,
      std::span<float> weights) requires(!detail::library_optimizer<Optimizer>) {
    return detail::migrations::load_custom_optimizer(folder_.path, ctx, optimizer, weights);
  }

  //! The newest set that is complete, if any. This and sets() throw checkpoint_error if the folder
  //! is there and cannot be read.
  [[nodiscard]] std::optional<checkpoint_set> newest() const {
    auto const all = sets();
    return all.empty() ? std::nullopt : std::optional(all.back());
  }
  //! All complete sets, oldest first.
  [[nodiscard]] std::vector<checkpoint_set> sets() const {
    return folder_.list("checkpoint_directory::sets").complete();
  }

  //! The file of one rank.
  [[nodiscard]] std::filesystem::path path(checkpoint_set const& set, int rank) const {
    return folder_.file(set, rank);
  }

 private:
  using listing = detail::checkpoint_listing;
  using report = detail::checkpoint_report;
  using outcome = detail::checkpoint_outcome;

  static constexpr char const* disk_advice =
      "give all ranks the same folder, or pass checkpoint_disk::per_site";

  template <class Optimizer>
  using runtime_of = detail::runtime<typename Optimizer::context_type>;

  template <class Optimizer>
  static auto share_of(Optimizer& optimizer) {
    if constexpr (detail::has_parts<Optimizer>) {
      return detail::saved_share<decltype(optimizer.part_)>{optimizer.part_, optimizer.own_part()};
    } else {
      return detail::saved_share<Optimizer>{optimizer, {}};
    }
  }
  //! Its rank is the number of this rank's file.
  template <class Optimizer>
  static detail::caller caller_of(char const* operation, Optimizer& optimizer) {
    auto const own = share_of(optimizer);
    return {operation, own.part.file_of(own.optimizer.rank()), optimizer.parameters().shards()};
  }
  //! Returns a std::span or a tensor_list.
  template <bool Writes, class Optimizer, class Weights>
  static auto checked_weights(detail::caller who, typename Optimizer::context_type const& ctx,
                              Optimizer& optimizer, Weights& weights) {
    detail::expect(!runtime_of<Optimizer>::is_capturing(who, ctx), who,
                   "the stream is being captured; end the capture first");
    auto& state = detail::internals::part_state(optimizer);
    detail::expect(Writes || !state.within_step(), who,
                   "gradients were added; finish the step first");
    state.join(ctx);
    auto const all = state.tables.template weights<Writes>(who, ctx, weights);
    auto const n = optimizer.parameters().size();
    detail::expect_equal(who, "the length of weights", std::ssize(all), n);
    detail::for_each_run(detail::runs_of(all), n, [&](std::int64_t, auto* run, std::int64_t count) {
      detail::named_buffer const memory("weights", run, count);
      runtime_of<Optimizer>::expect_reachable(who, ctx, {memory});
    });
    return all;
  }
  template <class Optimizer>
  detail::checkpoint_run& run_of(Optimizer& optimizer) const {
    return detail::run_in(detail::internals::part_state(optimizer).runs, folder_.path.string());
  }

  template <class Optimizer, class Weights>
  void save_whole(detail::caller who, typename Optimizer::context_type const& ctx,
                  Optimizer& optimizer, Weights const& weights, saved_residuals residuals) {
    auto const all = checked_weights<false>(who, ctx, optimizer, weights);
    auto const own = share_of(optimizer);
    if (folder_.run.number == 0) folder_.run = run_of(optimizer);
    auto const& hasher = detail::internals::part_state(optimizer).hasher;
    hasher.start(who, ctx, all.data());
    auto const met = begin_save(who, ctx, optimizer, residuals);  // waits for the stream
    auto const mean = mean_of(who, ctx, optimizer, residuals);
    report saved;
    saved.weights = hasher.result(who);
    auto const sites = sites_of(who, ctx, optimizer, met);
    auto const in_site = sites ? sites->in_site() : who;
    checkpoint_set now{folder_.run.number, optimizer.calls(), folder_.run.id, who.size};
    if (now.run == 0 || now.step <= folder_.run.saved) {  // new, or it may have gone back
      listing there;
      auto const ranks = gather_reports(who, ctx, optimizer, folder_.scan(who, there));
      if (now.run == 0) {
        for (auto const& rank : ranks) {
          // Without a run in the names, only a later step reveals another training.
          if (detail::migrations::is_runless(rank.next) && rank.next.step <= now.step) continue;
          folder_.expect_own(who, rank.next);
        }
      }
      auto const sets = there.complete();
      auto const later = std::ranges::lower_bound(sets, now);
      folder_.begin_run(ranks, there, later == sets.begin() ? checkpoint_set{} : *std::prev(later),
                        folder_.run.migrated);
      if (!sites) expect_shared(who, ctx, optimizer);
      now.run = folder_.run.number;
      now.id = folder_.run.id;
    }
    folder_.run.saved = now.step;  // on all ranks, also where this fails
    folder_.run.job = detail::internals::part_state(optimizer).origin.job;
    run_of(optimizer) = folder_.run;
    listing there;
    std::exception_ptr failure;
    try {
      there = write_file(who, in_site, ctx, own, detail::runs_of(all), mean, now);
    } catch (peer_error const&) {
      throw;
    } catch (...) {  // of this rank alone; the others are waiting for it
      failure = std::current_exception();
    }
    // so every rank that returns finds the others' files
    auto const savers = gather_reports(who, ctx, optimizer, saved);
    if (sites) sites->complete(now, failure);
    if (failure) std::rethrow_exception(failure);
    if (who.rank == 0) warn_if_weights_differ(who, savers, now);
    if (there.first_save) folder_.end_first_save(who);
    folder_.discard(in_site, there, now);
    if (auto const before = there.complete(); in_site.rank == 0 && !before.empty()) {
      detail::remove_interrupted(who, folder_.path,
                                 [&](auto const& set) { return !set.follows(before.back()); });
    }
  }
  static void warn_if_weights_differ(detail::caller who, std::span<report const> ranks,
                                     checkpoint_set const& set) {
    auto const other = std::ranges::find_if(
        ranks, [&](report const& rank) { return rank.weights != ranks[0].weights; });
    if (other == ranks.end()) return;
    detail::warn(who, detail::concat({"the weights of rank 0 and of rank ", other - ranks.begin(),
                                      " differ, so the checkpoint of step ", set.step,
                                      " mixes them: each rank has saved its own shard.",
                                      " Change weights and learning rates alike on all ranks"}));
  }
  template <class Optimizer, class Weights>
  void save_interrupted(detail::caller who, typename Optimizer::context_type const& ctx,
                        Optimizer& optimizer, Weights const& weights) {
    auto& state = detail::internals::part_state(optimizer);
    auto const reached = detail::halt(who, state, ctx);
    auto const all = detail::runs_of(checked_weights<false>(who, ctx, optimizer, weights));
    if (folder_.run.number == 0) folder_.run = run_of(optimizer);
    if (folder_.run.number == 0 && state.origin.generation == 0) {
      for (auto const& set : folder_.list(who).complete()) {
        if (!detail::migrations::is_runless(set) || set.step > reached.calls())
          folder_.expect_own(who, set);
      }
    }
    checkpoint_set const now{std::max<std::int64_t>(folder_.run.number, 1), reached.calls(),
                             static_cast<std::uint32_t>(state.origin.job), who.size};
    detail::write_rank_file(who, detail::interrupted_folder(folder_.path), now,
                            [&](std::ostream& out) {
                              detail::write_part(who, out, state.where.part);
                              for (int shard = 0; shard < state.ranks(); ++shard) {
                                detail::write_weights(who, out, now, state.layout, state.where.runs,
                                                      shard, all, runtime_of<Optimizer>::copy);
                              }
                              detail::save_state(state, ctx, out);
                            });
  }

  //! Collective, since a set without all ranks' files is of no use. Returns meet()'s reports.
  template <class Optimizer>
  std::vector<report> begin_save(detail::caller who, typename Optimizer::context_type const& ctx,
                                 Optimizer& optimizer, saved_residuals residuals) {
    bool const mean = residuals == saved_residuals::mean;
    detail::expect(mean || residuals == saved_residuals::per_rank, who,
                   "residuals is neither per_rank nor mean");
    auto& state = detail::internals::part_state(optimizer);
    if (mean) state.expect_ready(who, ctx);
    report own;
    own.residuals = residuals;
    own.next = {folder_.run.number, folder_.run.saved, folder_.run.id};
    // Sites that go on apart would otherwise give different files the same names.
    own.regrouped = disk_ == checkpoint_disk::per_site && folder_.run.job != state.origin.job;
    auto const ranks = meet(who, ctx, optimizer, own);
    for (auto const& rank : ranks) {
      detail::expect(rank.residuals == residuals, who,
                     "only some ranks save the residuals' mean; pass the same value on all");
    }
    auto const [oldest, newest] = std::ranges::minmax(ranks, {}, &report::next);
    bool const apart = oldest.next < newest.next || std::ranges::any_of(ranks, &report::regrouped);
    if (state.origin.generation > 0 && apart) {  // they begin a run together
      folder_.run = detail::checkpoint_run{.number = newest.next.run,
                                           .id = newest.next.id,
                                           .migrated = folder_.run.migrated,
                                           .saved = any_step};
    }
    return ranks;
  }
  //! Collective. Returns the state with the residuals' mean, if that is to be saved.
  template <class Optimizer>
  static std::optional<detail::mean_state> mean_of(detail::caller who,
                                                   typename Optimizer::context_type const& ctx,
                                                   Optimizer& optimizer,
                                                   saved_residuals residuals) {
    if (residuals != saved_residuals::mean) return std::nullopt;
    auto& state = detail::internals::part_state(optimizer);
    return between_replicas(optimizer, [&] {
      return detail::mean_state(who, ctx, *state.comm, state.where,
                                detail::view_of(who, state, ctx));
    });
  }
  //! Returns f(), which communicates between the ranks that have the same part of the model.
  template <class Optimizer, class F>
  static auto between_replicas([[maybe_unused]] Optimizer& optimizer, F const& f) {
    if constexpr (detail::has_parts<Optimizer>) {
      return detail::on_level(*optimizer.ranks_, detail::level::between_nodes, f);
    } else {
      return f();
    }
  }
  //! Writes this rank's file of `now`. Returns what the folder had before, and whether it has the
  //! marker of a first save.
  template <class Context, class Share, class Weights>
  listing write_file(detail::caller who, detail::caller in_site, Context const& ctx,
                     Share const& own, Weights const& weights,
                     std::optional<detail::mean_state> const& mean,
                     checkpoint_set const& now) const {
    auto there = folder_.list(who);
    for (auto const& [set, ranks] : there.sets) {
      if (detail::is_complete(set, ranks) && set.run >= folder_.run.number)
        folder_.expect_own(who, set);
    }
    folder_.discard_incomplete(in_site, there, now);
    bool const first_save = who.size > 1 && there.complete().empty();
    auto const write = [&](std::ostream& out) {
      detail::write_part(who, out, own.part);
      detail::write_weights(who, out, now, own.optimizer.parameters(),
                            detail::internals::of(own.optimizer).where.runs, own.optimizer.rank(),
                            weights, detail::runtime<Context>::copy);
      mean ? mean->save(who, out) : own.optimizer.save(ctx, out);
    };
    detail::write_rank_file(who, folder_.path, now, write, first_save);
    there.first_save = there.first_save || first_save;
    return there;
  }

  //! Collective. Throws on every rank if one failed.
  template <class Optimizer>
  static std::vector<report> gather_reports(detail::caller who,
                                            typename Optimizer::context_type const& ctx,
                                            Optimizer& optimizer, report const& own) {
    std::vector<report> ranks(1, own);
    if constexpr (detail::has_parts<Optimizer>) {
      optimizer.wait_for_masks(ctx);
      ranks = gather(ctx, *optimizer.ranks_, own);
    } else {
      auto const& state = detail::internals::of(optimizer);
      ranks = detail::gather_values(who, free_context(ctx, state), *state.comm, ranks);
    }
    for (auto const& rank : ranks) {
      if (rank.result == outcome::failed) detail::fail_checkpoint(who, rank.why.data());
    }
    return ranks;
  }
  template <class Context, class State>
  static Context free_context(Context ctx, State const& state) {
    // Between reduce() and update(), the scratch memory holds messages.
    if (state.order.is_at(detail::step_phase::update)) ctx.scratch = {};
    return ctx;
  }
  //! This is the first gather_reports() of a call, in which the ranks compare their `disk`.
  template <class Optimizer>
  std::vector<report> meet(detail::caller who, typename Optimizer::context_type const& ctx,
                           Optimizer& optimizer, report own) const {
    own.disk = disk_;
    if (disk_ == checkpoint_disk::per_site) own.id = std::random_device()();
    auto ranks = gather_reports(who, ctx, optimizer, own);
    for (auto const& rank : ranks) {
      detail::expect(rank.disk == disk_, who,
                     "only some ranks pass checkpoint_disk::per_site; pass the same value on all");
    }
    return ranks;
  }
  //! Collective. Finds the sites, unless the disk is shared. `met` is the result of meet().
  template <class Optimizer>
  std::optional<detail::site_folders> sites_of(detail::caller who,
                                               typename Optimizer::context_type const& ctx,
                                               Optimizer& optimizer,
                                               std::span<report const> met) const {
    if (disk_ == checkpoint_disk::shared) return std::nullopt;
    auto const id = static_cast<std::uint32_t>(met[0].id);
    if constexpr (detail::has_parts<Optimizer>) {
      return detail::site_folders(detail::network_of_nodes(who, ctx, *optimizer.ranks_),
                                  folder_.path, id);
    } else {
      auto const& state = detail::internals::of(optimizer);
      return detail::site_folders(
          detail::network_of_ranks(who, free_context(ctx, state), *state.comm), folder_.path, id);
    }
  }

  //! Collective: throws on every rank unless all see a file that rank 0 makes for a moment.
  template <class Optimizer>
  void expect_shared(detail::caller who, typename Optimizer::context_type const& ctx,
                     Optimizer& optimizer) {
    auto const mark = path({folder_.run.number, 0, folder_.run.id, who.size}, 0).string() + ".tmp";
    std::optional<detail::descriptor> held;  // the next run removes it if this process dies
    auto const on_all = [&](auto const& f) {
      gather_reports(who, ctx, optimizer, detail::attempt(outcome::failed, f));
    };
    auto const forget = [&] {
      std::error_code ignored;
      if (who.rank == 0) std::filesystem::remove(mark, ignored);
    };
    try {
      on_all([&](report&) {
        if (who.rank != 0) return;
        std::filesystem::create_directories(folder_.path);
        held.emplace(detail::create_locked(mark));
      });
      on_all([&](report&) {
        if (std::filesystem::exists(mark)) return;
        throw std::runtime_error("rank " + std::to_string(who.rank) +
                                 " does not see what rank 0 writes to '" + folder_.path.string() +
                                 "'; " + disk_advice);
      });
    } catch (...) {
      forget();
      folder_.run = {};  // the next save looks again
      throw;
    }
    forget();
  }

  detail::checkpoint_folder folder_;
  checkpoint_disk disk_;
};

}  // namespace scape
