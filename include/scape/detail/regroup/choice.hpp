// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Decides which members' optimizer states a regrouped job continues from. The decision is a pure
//! function of the claims, so all members reach the same result without communication.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <set>
#include <span>
#include <tuple>
#include <vector>

#include <scape/detail/checkpoint/lost_shard.hpp>
#include <scape/detail/optimizer/interrupted.hpp>
#include <scape/detail/optimizer/lineage.hpp>

namespace scape::detail {

//! Describes an optimizer state that a member of the new group can contribute.
struct state_claim {
  lineage of;
  int rank = 0, size = 0;  //!< the state's rank and world size in the job that produced it
  progress reached;
  //! Whether the state has taken a step since it was constructed or loaded. Until it has, its
  //! holder may join any training run.
  bool has_stepped = false;
  //! The state comes from a regrouping that failed on this rank but may have succeeded on others.
  bool is_pending = false;
  //! The optimizer is newly constructed, so only its weights matter.
  bool is_initial = false;
};

struct state_choice {
  //! The reasons why a member contributes no state. The caller decides which of them are errors.
  static constexpr int none = -1;       //!< the member has no state, or an outdated one
  static constexpr int other_run = -2;  //!< the member trained in a different run than the leader
  static constexpr int loaded_ahead = -3;  //!< the member loaded a later step than the leader's

  //! The member with the most recent state of the training run to which most members belong.
  int leader = none;
  //! For each member, the index of the claim that it contributes, or one of the negative reasons
  //! above.
  std::vector<int> chosen;
};

//! Whether two states come from ranks of the same job, at steps close enough to be combined.
[[nodiscard]] inline bool is_same_job(state_claim const& leader, state_claim const& other) {
  auto const apart = leader.reached.calls() - other.reached.calls();
  if (other.size != leader.size || other.rank < 0 || other.rank >= other.size) return false;
  // A rank learns the job's id during its first step. If it has no id yet, no peer can have
  // finished that step, so their step counts must be equal.
  if (other.of.job == 0) return leader.of.generation == 0 && apart == 0;
  return other.of.job == leader.of.job && apart <= most_steps_apart;
}

//! Picks a leader, and each member's state that matches the leader's. A member lists its current
//! state first, if it has one, and then any pending state left by a failed regrouping. A pending
//! state is used if it matches the leader's, but can lead only if no member has a current state. If
//! the leader's optimizer is newly constructed, no other member contributes.
[[nodiscard]] inline state_choice choose_states(std::span<std::vector<state_claim> const> members) {
  std::set<std::uint64_t> running;
  bool any_current = false;
  for (auto const& claims : members) {
    for (auto const& claim : claims) {
      if (claim.has_stepped) running.insert(claim.of.run);
      any_current = any_current || !claim.is_pending;
    }
  }
  auto const may_lead = [&](std::vector<state_claim> const& claims) {
    return !claims.empty() && !(any_current && claims[0].is_pending);
  };
  auto const standing = [&](state_claim const& own) {
    auto const votes = std::ranges::count_if(members, [&](auto const& claims) {
      return may_lead(claims) && claims[0].of.run == own.of.run && running.contains(own.of.run);
    });
    return std::tuple(!own.is_initial, votes, own.of.generation, own.reached.calls());
  };
  state_choice result{.chosen = std::vector(members.size(), state_choice::none)};
  state_claim const* leader = nullptr;
  for (std::size_t i = 0; i < members.size(); ++i) {
    if (!may_lead(members[i]) || (leader && standing(members[i][0]) <= standing(*leader))) continue;
    leader = members[i].data();
    result.leader = static_cast<int>(i);
  }
  if (leader == nullptr) return result;
  result.chosen[static_cast<std::size_t>(result.leader)] = 0;
  if (leader->is_initial) return result;

  auto const why_unused = [&](state_claim const& own) {
    if (!own.is_initial && running.contains(own.of.run) && own.of.run != leader->of.run)
      return state_choice::other_run;
    bool const is_ahead = own.reached.calls() > leader->reached.calls() + most_steps_apart;
    bool const is_loaded = !own.has_stepped && !own.is_pending;
    return is_ahead && is_loaded ? state_choice::loaded_ahead : state_choice::none;
  };
  std::vector<int> taken = {leader->rank};
  for (std::size_t i = 0; i < members.size(); ++i) {
    auto const& claims = members[i];
    if (claims.empty() || claims.data() == leader) continue;
    if (may_lead(claims)) result.chosen[i] = why_unused(claims[0]);
    for (std::size_t c = claims.size(); c-- > 0;) {
      if (!is_same_job(*leader, claims[c]) || std::ranges::count(taken, claims[c].rank) > 0)
        continue;
      result.chosen[i] = static_cast<int>(c);
      taken.push_back(claims[c].rank);
      break;
    }
  }
  return result;
}

}  // namespace scape::detail
