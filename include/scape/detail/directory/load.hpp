// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The collective part of checkpoint_directory::load().

#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include <scape/checkpoint_set.hpp>
#include <scape/detail/checkpoint/load_plan.hpp>
#include <scape/detail/checkpoint/set_reader.hpp>
#include <scape/detail/checkpoint/staged_weights.hpp>
#include <scape/detail/directory/call.hpp>

namespace scape::detail {

//! Collective. Ends a load that has no candidate left: it throws unless training may start anew.
//! `first` and `ranks` are the load's first and last reports.
template <class Optimizer>
void start_without_checkpoint(directory_call<Optimizer> const& call, load_plan const& plan,
                              std::span<checkpoint_report const> first,
                              std::span<checkpoint_report const> ranks,
                              std::string const& passed_over) {
  auto const who = call.who();
  auto& folder = call.folder();
  for (auto const& rank : ranks) {
    if (rank.next.ranks == 0) continue;
    fail_checkpoint(who, concat({"a rank sees a checkpoint of step ", rank.next.step, " in '",
                                 folder.path.string(), "', and rank 0 sees none; ", disk_advice}));
  }
  if (!passed_over.empty()) fail_checkpoint(who, "no checkpoint can be used; " + passed_over);
  call.on_all([&](checkpoint_report&) { folder.expect_usable_or_empty(who, plan.listing()); });
  plan.finish_empty(first);
  if (call.disk() == checkpoint_disk::shared) call.expect_shared();
  call.stored_run() = folder.run;
}

template <class Optimizer, class Weights>
std::optional<loaded_checkpoint> load_newest(directory_call<Optimizer> const& call,
                                             Weights& weights, std::int64_t last) {
  auto const who = call.who();
  auto const& ctx = call.ctx();
  auto& folder = call.folder();
  auto const all = call.template checked_weights<true>(weights);
  auto const sites = call.sites_of(call.meet({}));  // No rank is still saving.
  checkpoint_listing there;
  interrupted_set failure;
  auto const first = call.gather_reports(folder.scan(who, there, last, &failure));
  load_plan plan(who, folder, sites, std::move(there), std::move(failure), last);
  auto ranks = first;
  if (sites) {
    for (auto& rank : ranks) plan.offer(rank);
  }
  loaded_checkpoint result;
  while (ranks[0].interrupted || ranks[0].next.ranks > 0) {  // Rank 0 chooses.
    bool const interrupted = ranks[0].interrupted;
    result.set = plan.begin_attempt(ranks[0]);
    staged_weights staged;
    std::optional<decltype(call.start_load())> state;
    auto own = attempt(checkpoint_outcome::damaged, [&](checkpoint_report& report) {
      auto& loader = call.loader_of(state.emplace(call.start_load()));
      auto const read = [&](auto reader) {
        staged = reader.read();
        report.balance = reader.balance();
      };
      interrupted ? read(interrupted_reader(who, folder.path, plan.failure(), loader))
                  : read(set_reader{who, folder.path, result.set, loader});
    });
    plan.offer(own);
    ranks = call.gather_reports(own);
    if (auto const why = folder.why_unusable(result.set, ranks); !why.empty() || !state) {
      add_note(result.passed_over, why);
      plan.abandon_attempt();
      continue;
    }
    auto& part = call.share().optimizer;
    part.restore(*state);
    call.between_replicas([&] { staged.all_gather(who, ctx, *call.state().comm, runs_of(all)); });
    internals::gather_in_node(call.optimizer(), ctx, all);
    if (!call.state().delays()) call.optimizer().deliver(ctx, weights);
    plan.finish(first, result);
    call.stored_run() = folder.run;
    result.lost = call.loader_of(*state).lost_ranks();
    return result;
  }
  start_without_checkpoint(call, plan, first, ranks, result.passed_over);
  return std::nullopt;
}

}  // namespace scape::detail
