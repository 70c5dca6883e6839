// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The sparse reduce-scatter of a bucket: pack, all-to-all, and the norm of what arrives.

#include <cstddef>

#include <scape/detail/base/phase.hpp>
#include <scape/detail/host/norm.hpp>
#include <scape/detail/optimizer/message_memory.hpp>
#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

//! Creates the bucket's transfer, b.exchange(), without packing or sending yet. The mask's index is
//! allocated from `memory`, and then buffers_of(sizes) supplies the message buffers.
template <communicator C, class Buffers>
void prepare_exchange(caller op, typename C::context_type const& ctx, optimizer_state<C>& s,
                      bucket<C>& b, masked_shards shards, arena& memory,
                      Buffers const& buffers_of) {
  mask_index<typename C::context_type>::build(op, ctx, shards, memory);
  auto& values = b.sent.emplace(s.who(op.operation), *s.comm, shards, s.options().format,
                                alarm_of(s.arrays.state));
  b.flight = {shards, buffers_of(values.sizes()), memory.rest()};
  // With damping the owner does not write its weights early, because a failed all-gather would
  // leave them updated but not damped.
  b.flight.writes_weights = !s.damping;
}

//! Adds `by` to the staleness of every trained coordinate in this rank's shard of the bucket. Pass
//! 1 to count a step, and -1 to undo that. Does nothing if `*skip` is true.
template <communicator C>
SCAPE_NOINLINE void change_ages(caller op, typename C::context_type const& ctx,
                                optimizer_state<C>& s, bucket<C> const& b, int by,
                                bool const* skip) {
  auto* const ages = s.arrays.age.data() + b.owned_begin;
  auto const ranges = b.layout->group_ranges(s.rank());
  for (std::size_t i = 0; i < ranges.size(); ++i) {
    if (ranges[i].frozen) continue;
    auto const begin = ranges[i].range.begin;
    while (i + 1 < ranges.size() && !ranges[i + 1].frozen) ++i;
    optimizer_state<C>::runtime::for_each_index(op, ctx, ranges[i].range.end - begin,
                                                change_age{ages + begin, by}, skip);
  }
}

//! Waits for the bucket's all-to-all. With max_norm, writes the squared norm of the shard's mean
//! gradient to `square`, using the scale factors in `scalars`. If the sums of the received messages
//! are kept, the update reuses them; otherwise it sums the messages again.
template <communicator C>
SCAPE_NOINLINE void finish_exchange(caller op, typename C::context_type const& ctx,
                                    optimizer_state<C>& s, bucket<C>& b, step_state const* scalars,
                                    double* square) {
  using named = phase<typename C::context_type>;
  auto& flight = b.flight;
  {
    named const waiting("scape::reduce_scatter");
    flight.received = b.exchange().finish_exchange(b.beside_messages(ctx));
  }
  named const summing("scape::sum");
  measure_job const job{scalars,
                        s.options().format,
                        flight.received,
                        s.arrays.age.data() + b.owned_begin,
                        s.options().max_norm > 0 ? square : nullptr,
                        b.layout->has_updates() ? b.scaled.ranges() : nullptr};
  arena scratch(flight.scratch, op);
  flight.sums = sum_and_measure(op, ctx, flight.shards.only(s.rank()), job, scratch);
  flight.scratch = scratch.rest();
}

}  // namespace scape::detail
