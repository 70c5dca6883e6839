// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Continues training on a different set of ranks without a checkpoint, after ranks have failed,
//! left or joined. For CUDA, include the optimizer's .cuh header before this one.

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

//! The result of regroup(). All fields except `received_bytes` are equal on all ranks.
struct regroup_result {
  std::int64_t step = 0;  //!< the step to continue from, which is the new optimizer's calls()
  //! The ranks of the old job, numbered node by node, whose moments and residuals were lost because
  //! no participant held them.
  std::vector<int> lost;
  //! Bytes of weights and optimizer state that this rank received.
  std::int64_t received_bytes = 0;
};

namespace detail {

//! The communicator type of the optimizer that Pointer points to. The communicator passed to
//! regroup() may be of a derived type.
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

//! Moves the weights and optimizer state from the old optimizers to new ones on another set of
//! ranks. The call is collective over `comm`, which must connect, in any order, all ranks that give
//! or receive state; it may be the new optimizer's communicator, and has the type of a hierarchy's
//! between_nodes(). The call blocks, also on CUDA, and
//! cannot be captured in a graph.
//!
//! @param next     this rank's new optimizer, or nullptr if this rank leaves
//! @param last     this rank's old optimizer, failed or not, or nullptr if this rank joins. Each
//!                 may be flat or hierarchical, and `last` and `next` may differ in the same ways
//!                 as the optimizers that save and load a checkpoint.
//! @param weights  in the form that step() takes. Afterwards they are bitwise identical on all
//!                 ranks that continue.
//! @param ctx      on CUDA, must have the stream on which the steps ran. The call allocates if the
//!                 scratch memory is too small for either optimizer, or on CUDA below 17 MiB.
//!
//! Moments, staleness counters and masks are preserved bitwise, and the error-feedback residuals
//! keep their mean over the ranks. The rank that got furthest decides whether a failed step counts
//! or is dropped. A delayed step that is in flight and has not failed is applied. A `last` is
//! ignored if the other ranks have continued without it. Afterwards, destroy `last` and then its
//! communicator.
//!
//! Throws argument_error on all ranks, naming the culprit, if their models, options or runs differ,
//! and checkpoint_error if the states do not fit `next`. In both cases, a `last` that has not
//! failed can continue training. After a peer_error, call regroup() again with the same `last`, a
//! new communicator and a new `next`.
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
