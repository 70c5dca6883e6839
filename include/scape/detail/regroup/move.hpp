// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Moves the chosen states and the weights into the optimizers of a new job, by the plan that
//! checkpoints use. The PyTorch package calls this for each of its engines.

#include <cstddef>
#include <cstdint>
#include <optional>
#include <vector>

#include <scape/detail/checkpoint/communicator_source.hpp>
#include <scape/detail/optimizer/interrupted.hpp>
#include <scape/detail/optimizer/serialization.hpp>
#include <scape/detail/regroup/weights.hpp>

namespace scape::detail {

//! With this much scratch memory, move_state() on the CUDA backend allocates no device memory for
//! its messages.
inline constexpr std::size_t move_scratch_bytes = 2 * exchange_round_bytes + (1U << 20);

struct moved_state {
  std::vector<int> lost;  //!< the old ranks whose state no member had
  std::int64_t received_bytes = 0;
};

//! One member's inputs and outputs for move_state(). Each pointer may be null.
template <communicator C>
struct move_ends {
  state_view* given = nullptr;         //!< the member's contribution, from interrupted_state()
  optimizer_state<C>* next = nullptr;  //!< the newly constructed optimizer that receives the state
  optimizer_state<C>* last = nullptr;  //!< the old optimizer; marked failed before weights change
};

template <communicator C>
void expect_new(caller op, optimizer_state<C> const& next) {
  expect(next.order.is_at(step_phase::idle) && next.slots.calls() == 0 && !next.slots.started(), op,
         "the next optimizer has been used; make a new one for each attempt");
}

//! Returns the ranges of the model's `n` weights that the holder of `state` can supply to others.
[[nodiscard]] inline weight_offer weights_of(state_view const& state, std::int64_t n) {
  auto const& h = state.header;
  auto const ranks = static_cast<int>(h.ranks);
  auto const buckets = static_cast<int>(h.boundaries.size() - 1) / ranks;
  geometry const where{state.part, ranks, part_runs(n, state.part, buckets), h.boundaries};
  return {where.owned(static_cast<int>(h.rank)), where.runs, h.step + h.skipped};
}

//! Moves the old states and weights into the new optimizers. It blocks, and is collective over all
//! members that send or receive. `own.next` resumes at `reached` and gets the weights of its node
//! part. It needs its usual scratch memory, and is left failed if this call throws. Without
//! `reached`, one member supplies all weights and no state moves. `own.given` is never modified;
//! after a checkpoint_error, `own.last` and the weights are unchanged too.
template <communicator C>
moved_state move_state(caller op, typename C::context_type const& ctx, C& comm,
                       move_ends<C> const& own, weight_bytes const& weights,
                       std::optional<progress> reached) {
  auto* const next = own.next;
  weight_offer offer;
  if (own.given != nullptr) {
    offer =
        reached ? weights_of(*own.given, weights.size()) : weight_offer{{{0, weights.size()}}, {}};
  }
  std::optional<checkpoint_loader> loader;
  if (next != nullptr) {
    loader.emplace(loader_of(*next, ctx));
    if (optimizer_state<C>::on_host) loader->set_in_place();
    next->order.fail();
  }
  moved_state result;
  if (reached) {
    std::optional<state_view> state;
    if (own.given != nullptr) {
      state = *own.given;
      state->header.step = reached->steps;
      state->header.skipped = reached->skipped;
    }
    communicator_source source(op, ctx, comm, state ? &*state : nullptr,
                               loader ? &*loader : nullptr);
    source.load(/*keeps_residuals=*/true);
    result = {source.lost(), source.received_bytes()};
  }
  if (own.last != nullptr) own.last->order.fail();
  result.received_bytes += weight_transfer(op, ctx, comm, weights)
                               .run(offer, next != nullptr ? next->where.runs : run_list{});
  if (next == nullptr) return result;
  if (reached && loader) restore_state(*next, *loader);
  next->order.recover();
  return result;
}

}  // namespace scape::detail
