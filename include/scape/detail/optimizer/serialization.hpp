// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Saves and loads an optimizer's state through streams. detail/checkpoint/ has the formats.

#include <cstddef>
#include <cstdint>
#include <ostream>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include <scape/detail/checkpoint/format.hpp>
#include <scape/detail/checkpoint/loader.hpp>
#include <scape/detail/checkpoint/stream_source.hpp>
#include <scape/detail/optimizer/saved_flight.hpp>
#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

//! The state but for its counters, as a file has it.
template <communicator C>
[[nodiscard]] std::vector<checkpoint_section> sections_of(optimizer_state<C> const& s) {
  using enum spread;
  auto const& a = s.arrays;
  std::vector<checkpoint_section> result;
  a.residual.visit([&](auto* values) {
    result = {
        {residual_section, summed, std::span(values, static_cast<std::size_t>(s.layout.size()))},
        {"first moment", sharded, a.m},
        {"age", sharded, a.age},
        {masks_section, masks, s.masks.ring().masks()}};
  });
  // An empty shard has them too.
  if (s.config.keeps_second_moment) result.emplace_back("second moment", sharded, a.v);
  if (s.config.keeps_weights()) result.emplace_back(rest_section, sharded, a.rest).required = false;
  for (auto& section : result) section.copy = optimizer_state<C>::runtime::copy;
  return result;
}

//! Waits for what is in flight. The result is valid until the next step.
template <communicator C>
[[nodiscard]] state_view view_of(caller op, optimizer_state<C>& s,
                                 typename C::context_type const& ctx) {
  s.expect_ready(op, ctx);
  s.join(ctx);
  s.order.guarded([&] { s.masks.ring().wait_all(s.for_masks(ctx)); });
  auto const now = s.observe(ctx);
  auto const& o = s.config.options;
  stored_header header{.rank = s.who().rank,
                       .lag = o.lag,
                       .step = now.steps,
                       .skipped = now.skipped_steps,
                       .boundaries = s.where.boundaries,
                       .beta1 = o.beta1,
                       .ranks = s.who().size,
                       .rule = std::string(s.config.rule)};
  for (auto const& tensor : s.layout.spans()) {
    header.names.push_back(tensor.name);
    header.lengths.push_back(tensor.length);
  }
  auto sections = sections_of(s);
  if (s.loaded.whole_master_weights) sections.back().name = master_section;
  if (s.in_flight()) s.saved_flight = stored_flight_of(op, ctx, s, now.skipped);
  if (auto& [kind, words] = s.in_flight() ? s.saved_flight : s.loaded.flight;
      kind != stored_flight::none)
    sections.emplace_back(stored_flight::section_names[kind], spread::sharded, std::span(words));
  header.version = version_for(header, sections);
  return {s.where.part, std::move(header), std::move(sections)};
}

template <communicator C>
void save_state(optimizer_state<C>& s, typename C::context_type const& ctx, std::ostream& out) {
  auto const op = s.who("sparse_optimizer::save");
  auto const state = view_of(op, s, ctx);
  save_checkpoint(op, out, state.header, state.sections);
}

//! Ends what is in flight. A source fills the result without changing the optimizer.
template <communicator C>
[[nodiscard]] checkpoint_loader loader_of(optimizer_state<C>& s,
                                          typename C::context_type const& ctx) {
  auto const op = s.who("sparse_optimizer::load");
  expect_scratch(op, ctx.scratch.size(), s.needed_scratch);
  s.drain(op, ctx);
  auto const& o = s.config.options;
  return {
      op, {std::string(s.config.rule), o.lag, 0, 0, o.beta1}, s.model(), s.where, sections_of(s)};
}

template <communicator C>
void restore_state(optimizer_state<C>& s, checkpoint_loader& loader) {
  auto const op = s.who("sparse_optimizer::load");
  s.order.next = step_phase::failed;  // until all of it is here
  auto const& header = loader.commit();
  s.resume(op, header.step, header.skipped);
  s.adopt_masks(op, loader.masks());
  s.loaded = loaded_facts{loader.masks_hash(), header.whole_master_weights, loader.take_flight()};
  s.next_loaded = next_loaded_changes<C>;
  s.order.next = step_phase::idle;
}

}  // namespace scape::detail
