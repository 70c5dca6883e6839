// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What checkpoint_directory's save and load share: access to either kind of optimizer, and the
//! collectives by which all ranks continue or all fail.

#include <cstdint>
#include <filesystem>
#include <optional>
#include <random>
#include <span>
#include <stdexcept>
#include <string>
#include <system_error>
#include <vector>

#include <scape/checkpoint_set.hpp>
#include <scape/detail/checkpoint/folder.hpp>
#include <scape/detail/checkpoint/rank_file.hpp>
#include <scape/detail/checkpoint/sites.hpp>
#include <scape/detail/comm/gather_values.hpp>
#include <scape/detail/optimizer/internals.hpp>
#include <scape/detail/optimizer/step_order.hpp>
#include <scape/detail/optimizer/tensor_tables.hpp>
#include <scape/error.hpp>
#include <scape/gather.hpp>
#include <scape/hierarchy.hpp>

namespace scape::detail {

inline constexpr char const* disk_advice =
    "give all ranks the same folder, or pass checkpoint_disk::per_site";

//! One rank's call of save() or load(). The constructor's arguments must outlive the object.
template <class Optimizer>
class directory_call {
 public:
  using context_type = typename Optimizer::context_type;
  using backend = runtime<context_type>;
  using report = checkpoint_report;

  directory_call(char const* operation, context_type const& ctx, Optimizer& optimizer,
                 checkpoint_folder& folder, checkpoint_disk disk)
      : ctx_(&ctx),
        optimizer_(&optimizer),
        folder_(&folder),
        disk_(disk),
        who_(operation, share().part.file_of(share().optimizer.rank()),
             optimizer.parameters().shards()) {}

  //! Its rank is the number of this rank's file.
  [[nodiscard]] caller who() const noexcept { return who_; }
  [[nodiscard]] context_type const& ctx() const noexcept { return *ctx_; }
  [[nodiscard]] Optimizer& optimizer() const noexcept { return *optimizer_; }
  [[nodiscard]] auto& state() const noexcept { return internals::part_state(*optimizer_); }
  [[nodiscard]] checkpoint_folder& folder() const noexcept { return *folder_; }
  [[nodiscard]] checkpoint_disk disk() const noexcept { return disk_; }
  //! Returns the optimizer's own record of its run in this folder.
  [[nodiscard]] checkpoint_run& stored_run() const {
    return run_in(state().runs, folder_->path.string());
  }

  [[nodiscard]] auto share() const {
    if constexpr (has_parts<Optimizer>) {
      return saved_share<decltype(optimizer_->part_)>{optimizer_->part_, optimizer_->own_part()};
    } else {
      return saved_share<Optimizer>{*optimizer_, {}};
    }
  }
  [[nodiscard]] auto start_load() const { return share().optimizer.start_load(*ctx_); }
  template <class LoadedState>
  [[nodiscard]] static auto& loader_of(LoadedState& loaded) noexcept {
    return loaded.loader_;
  }

  //! Returns a std::span or a tensor_list.
  template <bool Writes, class Weights>
  [[nodiscard]] auto checked_weights(Weights& weights) const {
    expect(!backend::is_capturing(who_, *ctx_), who_,
           "the stream is being captured; end the capture first");
    expect(Writes || !state().within_step(), who_, "gradients were added; finish the step first");
    state().join(*ctx_);
    auto const all = state().tables.template weights<Writes>(who_, *ctx_, weights);
    auto const n = optimizer_->parameters().size();
    expect_equal(who_, "the length of weights", std::ssize(all), n);
    for_each_run(runs_of(all), n, [&](std::int64_t, auto* run, std::int64_t count) {
      named_buffer const memory("weights", run, count);
      backend::expect_reachable(who_, *ctx_, {memory});
    });
    return all;
  }

  //! Returns f(), which communicates between the ranks that have the same part of the model.
  template <class F>
  auto between_replicas(F const& f) const {
    if constexpr (has_parts<Optimizer>) {
      return on_level(*optimizer_->ranks_, level::between_nodes, f);
    } else {
      return f();
    }
  }

  //! Collective. Throws on every rank if one failed.
  std::vector<report> gather_reports(report const& own) const {
    std::vector<report> ranks(1, own);
    if constexpr (has_parts<Optimizer>) {
      optimizer_->wait_for_masks(*ctx_);
      ranks = gather(*ctx_, *optimizer_->ranks_, own);
    } else {
      ranks = gather_values(who_, free_context(), *state().comm, ranks);
    }
    for (auto const& rank : ranks) {
      if (rank.result == checkpoint_outcome::failed) fail_checkpoint(who_, rank.why.data());
    }
    return ranks;
  }
  //! Collective. Calls f(report), which must not communicate, and throws on every rank if it does.
  template <class F>
  std::vector<report> on_all(F const& f) const {
    return gather_reports(attempt(checkpoint_outcome::failed, f));
  }
  //! This is the first gather_reports() of a call, in which the ranks compare their `disk`.
  [[nodiscard]] std::vector<report> meet(report own) const {
    own.disk = disk_;
    if (disk_ == checkpoint_disk::per_site) own.id = std::random_device()();
    auto ranks = gather_reports(own);
    for (auto const& rank : ranks) {
      expect(rank.disk == disk_, who_,
             "only some ranks pass checkpoint_disk::per_site; pass the same value on all");
    }
    return ranks;
  }
  //! Collective. Finds the sites, unless the disk is shared. `met` is the result of meet().
  [[nodiscard]] std::optional<site_folders> sites_of(std::span<report const> met) const {
    if (disk_ == checkpoint_disk::shared) return std::nullopt;
    auto const id = static_cast<std::uint32_t>(met[0].id);
    if constexpr (has_parts<Optimizer>) {
      return site_folders(network_of_nodes(who_, *ctx_, *optimizer_->ranks_), folder_->path, id);
    } else {
      return site_folders(network_of_ranks(who_, free_context(), *state().comm), folder_->path, id);
    }
  }

  //! Collective. Throws on every rank unless all see a file that rank 0 makes for a moment.
  void expect_shared() const {
    auto& run = folder_->run;
    auto const mark =
        folder_->file({run.record.number, 0, run.record.id, who_.size}, 0).string() + ".tmp";
    std::optional<descriptor> held;  // The next run removes the file if this process dies.
    auto const forget = [&] {
      std::error_code ignored;
      if (who_.rank == 0) std::filesystem::remove(mark, ignored);
    };
    try {
      on_all([&](report&) {
        if (who_.rank != 0) return;
        std::filesystem::create_directories(folder_->path);
        held.emplace(create_locked(mark));
      });
      on_all([&](report&) {
        if (std::filesystem::exists(mark)) return;
        throw std::runtime_error(
            concat({"rank ", who_.rank, " does not see what rank 0 writes to '",
                    folder_->path.string(), "'; ", disk_advice}));
      });
    } catch (...) {
      forget();
      run = {};  // The next save looks again.
      throw;
    }
    forget();
  }

 private:
  [[nodiscard]] context_type free_context() const {
    auto ctx = *ctx_;
    // Between reduce() and update(), the scratch memory holds messages.
    if (state().order.is_at(step_phase::update)) ctx.scratch = {};
    return ctx;
  }

  context_type const* ctx_;
  Optimizer* optimizer_;
  checkpoint_folder* folder_;
  checkpoint_disk disk_;
  caller who_;
};

}  // namespace scape::detail
