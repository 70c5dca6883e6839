// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A training's checkpoints as files in a folder, for every optimizer and backend. For Unix.

#include <cstdint>
#include <filesystem>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include <scape/checkpoint_set.hpp>
#include <scape/context/host.hpp>
#include <scape/detail/checkpoint/folder.hpp>
#include <scape/detail/checkpoint/migrations/custom_optimizer.hpp>
#include <scape/detail/directory/load.hpp>
#include <scape/detail/directory/save.hpp>
#include <scape/error.hpp>
#include <scape/float16.hpp>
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
//! begins a run; files of two runs never make a set. A run deletes only sets that have led to it.
//! Once it has a complete set, all others move to the subfolder "superseded".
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
  static constexpr std::int64_t any_step = detail::any_checkpoint_step;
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
  //! written theirs or failed to. Throws checkpoint_error, and every kept set is still there, if
  //! the file cannot be written; and before that, if the folder cannot be read, or another job has
  //! it: one that has saved between this job's load() and its first save(), or one that has taken
  //! over since. If a trained weight is NaN or infinite, or the ranks' trained weights differ, all
  //! ranks throw checkpoint_error before they touch the folder.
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
    detail::directory_call const call("checkpoint_directory::save", ctx, optimizer, folder_, disk_);
    if (call.state().has_failed()) return detail::save_interrupted(call, weights);
    try {
      detail::save_whole(call, weights, residuals);
    } catch (argument_error const&) {
      throw;
    } catch (checkpoint_error const&) {
      throw;
    } catch (error const&) {
      call.state().order.fail();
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
  //! as they were: if the folder or a file cannot be read, or if no set can be used. It moves and
  //! deletes nothing. Needs host memory for a second copy of this rank's state and shard of the
  //! weights. With `last`, for a training that goes back, only sets up to this step count. Changes
  //! in flight are applied here unless the next step is delayed. A set in "interrupted" comes first
  //! if it is the newest; the call then warns, and returns the ranks that are lost.
  //!
  //! Rank 0 warns of all that the call passes over. Going back takes effect with the next save().
  //!
  //! With checkpoint_disk::per_site, a set counts if the sites together have its files. Each site
  //! offers its newest one, and that with the latest step is completed at all sites, unless a
  //! rollback has abandoned it. A corrupt copy is replaced from another site, with a warning. A set
  //! in "interrupted" is used only if the sites together have all its ranks' files, or have no
  //! complete set.
  template <detail::library_optimizer Optimizer, detail::weights_range Weights>
  std::optional<loaded_checkpoint> load(typename Optimizer::context_type const& ctx,
                                        Optimizer& optimizer, Weights&& weights,
                                        std::int64_t last = any_step) {
    detail::directory_call const call("checkpoint_directory::load", ctx, optimizer, folder_, disk_);
    return detail::load_newest(call, weights, last);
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
  detail::checkpoint_folder folder_;
  checkpoint_disk disk_;
};

}  // namespace scape
