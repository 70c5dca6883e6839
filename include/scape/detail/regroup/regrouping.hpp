// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Implements scape::regroup() for any update rule, topology and weight type, in four phases:
//!
//!     halt      each old optimizer ends what it has in flight
//!     meet      the members all-gather their claims, and all reach the same choice or error
//!     move      the states and weights are sent to the new optimizers
//!     confirm   a barrier, after which the old state may be discarded
//!
//! After a failure, only some members may have passed the barrier. The others therefore keep both
//! their old state and a copy of the new one. The next attempt uses whichever matches its peers.

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include <scape/detail/comm/gather_values.hpp>
#include <scape/detail/optimizer/same_start.hpp>
#include <scape/detail/regroup/choice.hpp>
#include <scape/detail/regroup/move.hpp>

namespace scape::detail {

struct kept_state {
  state_claim claim;
  held_state state;
};
//! The states that a failed regrouping keeps for the next attempt. `pending` is the unconfirmed new
//! state. `current`, if set, is used instead of the optimizer's own state.
struct kept_states {
  std::optional<kept_state> current, pending;
};

//! The old or the new optimizer of a regrouping, with its type erased. `state` is null if this rank
//! has no such optimizer.
template <communicator C>
struct regrouped_side {
  optimizer_state<C>* state = nullptr;
  std::size_t scratch_bytes = 0;
  //! Brings the weights up to date. The old optimizer applies its pending delayed update; the new
  //! optimizer all-gathers the weights within its node.
  std::function<void(typename C::context_type const&)> complete_weights = nullptr;
};

template <communicator C>
class regrouping {
 public:
  using context_type = typename C::context_type;

  //! Halts the old optimizer `last`, if this rank has one.
  regrouping(caller op, context_type const& ctx, C& comm, regrouped_side<C> next,
             regrouped_side<C> last)
      : op_(op), ctx_(ctx), comm_(&comm), next_(std::move(next)), last_(std::move(last)) {
    // Allocate all scratch memory now. Freeing device memory between two collectives could block on
    // a peer that has already entered the second one.
    auto const needed = std::max({next_.scratch_bytes, last_.scratch_bytes,
                                  optimizer_state<C>::on_host ? 0 : move_scratch_bytes});
    if (ctx_.scratch.size() < needed) ctx_.scratch = scratch_.emplace(needed).bytes();
    if (next_.state != nullptr) expect_new(op_, *next_.state);
    if (last_.state != nullptr) reached_ = halt(op_, *last_.state, ctx_);
  }

  //! Runs the collective phases. `weight_type` identifies the weights' dtype, so that ranks with
  //! different dtypes of the same size are detected.
  std::pair<progress, moved_state> run(weight_bytes const& weights, int weight_type) {
    auto const members = gather_values(op_, ctx_, *comm_, std::vector{meet(weights, weight_type)});
    auto const choice = choose(members);
    expect_alike(members, choice);
    auto const leader = members[at(choice.leader)].claims[0];

    std::optional<held_state> own;
    auto* const given = contribute(choice.chosen[at(comm_->rank())], own);
    auto moved = move_state(op_, ctx_, *comm_, {given, next_.state, last_.state}, weights,
                            leader.is_initial ? std::nullopt : std::optional(leader.reached));
    auto const id = members[0].nonce;
    confirm({leader.of.run != 0 ? leader.of.run : id, leader.of.generation + 1, id},
            leader.reached);
    return {leader.reached, std::move(moved)};
  }

 private:
  //! The record that each member contributes to the first all-gather.
  struct member {
    std::array<state_claim, 2> claims = {};
    int claim_count = 0;
    int stays = 0;
    int weight_type = 0;
    std::uint64_t present_weights = 0;  // a hash of the ranges for which the member has weights
    std::uint64_t nonce = 0;
    start_record start = {};  // the layout and options of the member's new optimizer
  };

  static state_claim claim_of(optimizer_state<C> const& s, progress reached) {
    return {.of = s.origin,
            .rank = s.where.part.file_of(s.rank()),
            .size = s.ranks() * s.where.part.count,
            .reached = reached,
            .has_stepped = s.origin.run != 0,
            .is_initial = reached.calls() == 0};
  }
  [[nodiscard]] kept_states& kept() const {
    if (!last_.state->kept) last_.state->kept = std::make_shared<kept_states>();
    return *last_.state->kept;
  }

  [[nodiscard]] member meet(weight_bytes const& weights, int weight_type) const {
    member own{.weight_type = weight_type, .nonce = fresh_id()};
    own.present_weights = hash_of<host_context>(op_, std::as_bytes(std::span(weights.present())));
    if (auto const* const next = next_.state) {
      own.stays = 1;
      own.start = start_record_of(op_, next->model(), next->config, {}, 0, 0, 0);
    }
    if (auto* const last = last_.state) {
      auto const& [current, pending] = kept();
      own.claims[at(own.claim_count++)] = current ? current->claim : claim_of(*last, reached_);
      if (pending) own.claims[at(own.claim_count++)] = pending->claim;
      own.claims[1].is_pending = true;
    }
    return own;
  }

  [[nodiscard]] state_choice choose(std::span<member const> members) const {
    std::vector<std::vector<state_claim>> claims;
    for (auto const& m : members)
      claims.emplace_back(m.claims.begin(), m.claims.begin() + m.claim_count);
    auto choice = choose_states(claims);
    expect(choice.leader != state_choice::none, op_,
           "no rank has a last optimizer; start the job anew, or load a checkpoint");
    for (std::size_t m = 0; m < members.size(); ++m) {
      expect(choice.chosen[m] != state_choice::other_run, op_, [&] {
        return concat({"rank ", m, " has the state of another run than rank ", choice.leader,
                       "; leave it out, or let it join without its last optimizer"});
      });
    }
    return choice;
  }

  //! Throws unless all members agree on the layout, the options and the weights' type and ranges.
  //! The reference for the comparison is preferably a rank that contributes a state.
  void expect_alike(std::span<member const> members, state_choice const& choice) const {
    std::optional<std::size_t> found;
    for (auto m = members.size(); m-- > 0;) {
      bool const trained = choice.chosen[m] >= 0;
      if (members[m].stays != 0 && (trained || !found || choice.chosen[*found] < 0)) found = m;
    }
    expect(found.has_value(), op_, "no rank has a next optimizer");
    auto const& model = members[found.value_or(0)];
    caller const who{op_.operation, static_cast<int>(found.value_or(0)), op_.size};
    std::vector<start_record> records;
    for (auto const& m : members) records.push_back(m.stays != 0 ? m.start : model.start);
    expect_same_records(who, model.start, records);
    for (std::size_t m = 0; m < members.size(); ++m) {
      if (members[m].weight_type != model.weight_type)
        refuse_start(who, "element types of the weights", m, /*tell=*/false, 0, 0);
      if (members[m].present_weights != model.present_weights)
        refuse_start(who, "tensors that are left out of the weights", m, /*tell=*/false, 0, 0);
    }
  }

  //! Returns the state behind this member's claim number `chosen`, or null if `chosen` is negative.
  //! The state is either one kept from a failed attempt, or is created in `room`.
  state_view* contribute(int chosen, std::optional<held_state>& room) const {
    if (chosen < 0) return nullptr;
    auto& [current, pending] = kept();
    if (chosen == 1) current = std::exchange(pending, std::nullopt);
    if (current) return &current->state.view();
    if (!last_.state->has_failed()) {
      try {
        last_.complete_weights(ctx_);
      } catch (error const&) {
        if (!last_.state->has_failed()) throw;  // if the delayed step itself failed, drop it
      }
      static_cast<void>(halt(op_, *last_.state, ctx_));
    }
    return &room.emplace(interrupted_state(op_, *last_.state, reached_)).view();
  }

  void confirm(lineage const& origin, progress reached) const {
    auto* const next = next_.state;
    auto const barrier = [&] {
      static_cast<void>(gather_values(op_, ctx_, *comm_, std::vector<char>(1)));
    };
    if (next == nullptr) return barrier();
    next->origin = origin;
    if (last_.state != nullptr) next->runs = last_.state->runs;
    next->order.guarded([&] { next_.complete_weights(ctx_); });
    try {
      barrier();
    } catch (error const&) {
      if (last_.state != nullptr) {
        auto copy = interrupted_state(op_, *next, reached);
        copy.copy_to_host(op_);
        kept().pending = kept_state{claim_of(*next, reached), std::move(copy)};
      }
      next->order.fail();
      throw;
    }
  }

  caller op_;
  context_type ctx_;
  C* comm_;
  regrouped_side<C> next_, last_;
  progress reached_;  // the step counts of the old optimizer
  std::optional<typename runtime<context_type>::buffer> scratch_;
};

}  // namespace scape::detail
