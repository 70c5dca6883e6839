// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The sparse reduce-scatter of a bucket: pack, all-to-all, and the norm of what arrives.

#include <scape/detail/base/phase.hpp>
#include <scape/detail/host/norm.hpp>
#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

//! Packs what the mask selects of `source`, and starts the all-to-all. `memory` takes the mask's
//! index, and then buffers_of(sizes).
template <class Codes, communicator C, class Buffers, class Source>
void start_exchange(caller op, typename C::context_type const& ctx, optimizer_state<C>& s,
                    bucket<C>& b, masked_shards shards, arena& memory, Buffers const& buffers_of,
                    Source const& source, exchange_overlap<typename C::context_type> overlap) {
  mask_index<typename C::context_type>::build(op, ctx, shards, memory);
  auto& values = b.sent.emplace(s.who(op.operation), *s.comm, shards, s.options().format);
  transfer_buffers const buffers = buffers_of(values.sizes());
  b.flight = {shards, {}, nullptr, buffers.gathered, memory.rest()};
  values.template start_exchange<Codes>(b.beside_messages(ctx), buffers, source, overlap);
}

//! Waits for the all-to-all. With max_norm, writes the squared norm of the shard's mean gradient
//! under `scalars` to `square`. The update adds the messages up again, or reuses these sums.
template <class Codes, communicator C>
void finish_exchange(caller op, typename C::context_type const& ctx, optimizer_state<C>& s,
                     bucket<C>& b, step_state const* scalars, double* square) {
  using timed = phase<typename C::context_type>;
  auto& flight = b.flight;
  {
    timed const waiting("scape::reduce_scatter", s.running.milliseconds.reduce_scatter);
    flight.received = b.exchange().finish_exchange(b.beside_messages(ctx));
  }
  timed const summing("scape::sum", s.running.milliseconds.rebuild);
  measure_job const job{scalars, s.options().format, flight.received,
                        s.arrays.age.data() + b.owned_begin,
                        s.options().max_norm > 0 ? square : nullptr};
  arena scratch(flight.scratch, op);
  flight.sums = sum_and_measure<Codes>(op, ctx, flight.shards.only(s.rank()), job, scratch);
  flight.scratch = scratch.rest();
}

}  // namespace scape::detail
