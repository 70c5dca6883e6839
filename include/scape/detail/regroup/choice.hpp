// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Whose states a new job continues from. It only computes, so all members that know the same
//! claims choose alike.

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

//! A state that a member has.
struct state_claim {
  lineage of;
  int rank = 0, size = 0;  //!< in that job
  progress reached;
  bool has_stepped = false;  //!< since it was made or loaded; until then it may join any run
  bool is_pending = false;   //!< made by a regrouping that failed here, but perhaps not elsewhere
  bool is_initial = false;   //!< as constructed, so that only its weights matter
};

struct state_choice {
  //! Why a member contributes nothing. The caller decides which of these it refuses.
  static constexpr int none = -1;          //!< it has no state, or an outdated one
  static constexpr int other_run = -2;     //!< it has trained in another run than the leader
  static constexpr int loaded_ahead = -3;  //!< it has loaded a later step than the leader's

  int leader = none;        //!< is furthest in the run that most members have
  std::vector<int> chosen;  //!< by member: the index of the claim that it contributes, or the above
};

//! Whether two states are of ranks that took their steps together.
[[nodiscard]] inline bool is_same_job(state_claim const& leader, state_claim const& other) {
  auto const apart = leader.reached.calls() - other.reached.calls();
  if (other.size != leader.size || other.rank < 0 || other.rank >= other.size) return false;
  // A rank learns the id in its first step, which no other can finish without it.
  if (other.of.job == 0) return leader.of.generation == 0 && apart == 0;
  return other.of.job == leader.of.job && apart <= most_steps_apart;
}

//! A member claims its current state, if it has one, and then perhaps a pending one. A pending
//! state is used if it fits the leader's, and leads only if no member has a current state.
//! If the leader's state is initial, no other member contributes.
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
