// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Continues a training from memory on other ranks: after a loss, a planned exit or with newcomers.
//! For streams, include the optimizer's .cuh before it.

#include <scape/config.hpp>  // first: it tells an old compiler what is wrong

#include <cstddef>
#include <cstdint>
#include <span>
#include <type_traits>
#include <utility>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/detail/optimizer/internals.hpp>
#include <scape/detail/regroup/regrouping.hpp>

namespace scape {

//! The same on all members, but for `received_bytes`.
struct regroup_result {
  std::int64_t step = 0;  //!< to continue from: the next optimizer's calls()
  //! Ranks of the old job, numbered node by node, whose moments and residuals nobody had.
  std::vector<int> lost;
  std::int64_t received_bytes = 0;  //!< of weights and state, by this member
};

namespace detail {

//! The communicator type of the optimizer behind a pointer. The members' may derive from it.
template <class Pointer>
using communicator_of =
    std::remove_pointer_t<decltype(internals::part_state(*std::declval<Pointer>()).comm)>;

//! Calls f(optimizer) unless the pointer is null.
template <class Pointer, class F>
void if_present([[maybe_unused]] Pointer optimizer, [[maybe_unused]] F const& f) {
  if constexpr (!std::is_null_pointer_v<Pointer>) {
    if (optimizer != nullptr) f(*optimizer);
  }
}

}  // namespace detail

//! Collective over `comm`, which connects all who have a state or get one, in any order; it may be
//! the next optimizer's communicator. It blocks, also on CUDA, and cannot be captured.
//!
//! @param next     a new optimizer on the ranks that go on, or nullptr for a rank that leaves
//! @param last     this rank's optimizer so far, failed or not, or nullptr for a newcomer. Both are
//!                 flat or hierarchical, and may differ as a checkpoint's two ends may.
//! @param weights  as step() takes them. Afterwards they are bitwise equal on all that go on.
//! @param ctx      on CUDA, with the stream of the steps. If its scratch memory is too small for
//!                 either optimizer, or on CUDA below 17 MiB, the call allocates.
//!
//! Moments, ages and masks keep their bits, the residuals their mean. A failed step is dropped or
//! counted, as the furthest rank has it; a healthy one in flight is delivered. A `last` that the
//! others have left behind counts as none. Afterwards destroy `last`, and then its communicator.
//!
//! Throws argument_error on all members, naming the rank, if a model, an option or a run differs,
//! and checkpoint_error if the states do not fit `next`. A healthy `last` can then go on. After a
//! peer_error, call it again with the same `last`, a new communicator and a new `next`.
template <communicator Members, class Next, class Last, class Weights>
regroup_result regroup(typename Members::context_type const& ctx, Members& comm, Next next,
                       Last last, Weights&& weights) {
  using C = detail::communicator_of<std::conditional_t<std::is_null_pointer_v<Next>, Last, Next>>;
  using context_type = typename C::context_type;
  using detail::internals;
  detail::caller const op{"regroup", comm.rank(), comm.size()};
  detail::expect(!detail::runtime<context_type>::is_capturing(op, ctx), op,
                 "the stream is being captured; end the capture first");

  auto const bind = [&](detail::optimizer_state<C>& state) {
    auto const all = state.tables.weights(op, ctx, weights);
    detail::expect_equal(op, "the length of weights", std::ssize(all), state.model().size());
    return all;
  };
  detail::regrouped_side<C> to, from;
  detail::if_present(next, [&](auto& optimizer) {
    to = {&internals::part_state(optimizer), internals::scratch_bytes(optimizer),
          [&](context_type const& work) {
            internals::gather_in_node(optimizer, work, bind(*to.state));
          }};
  });
  detail::if_present(last, [&](auto& optimizer) {
    from = {&internals::part_state(optimizer), internals::scratch_bytes(optimizer),
            [&](context_type const& work) { optimizer.deliver(work, weights); }};
  });
  auto* const either = to.state != nullptr ? to.state : from.state;
  if (either == nullptr) op.fail("next and last are both null");
  detail::regrouping<C> regrouping(op, ctx, comm, to, from);
  if (from.state != nullptr) static_cast<void>(bind(*from.state));
  auto const all = bind(*either);
  using weight = typename decltype(all)::value_type;
  detail::weight_bytes const bytes(detail::runs_of(all), std::ssize(all));
  bytes.for_each_tensor([&](std::span<std::byte> tensor) {
    detail::runtime<context_type>::expect_reachable(op, ctx, {{"weights", tensor}});
  });
  auto [reached, moved] =
      regrouping.run(bytes, int{sizeof(weight)} + (detail::has_half_range<weight> ? 1 : 0));
  return {reached.calls(), std::move(moved.lost), moved.received_bytes};
}

}  // namespace scape
