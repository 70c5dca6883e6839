// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Saves and loads an optimizer's state through streams. detail/checkpoint/ has the formats.

#include <cstdint>
#include <ostream>
#include <string>
#include <vector>

#include <scape/detail/checkpoint/format.hpp>
#include <scape/detail/checkpoint/loader.hpp>
#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

template <communicator C>
[[nodiscard]] checkpoint_header header_of(optimizer_state<C> const& s, std::int64_t steps,
                                          std::int64_t skipped) {
  auto const& o = s.config.options;
  return {std::string(s.config.rule),   o.lag, steps, skipped, o.beta1,
          s.loaded.whole_master_weights};
}

//! The state but for its counters, as a file has it.
template <communicator C>
[[nodiscard]] std::vector<checkpoint_section> sections_of(optimizer_state<C> const& s) {
  using enum spread;
  auto const& a = s.arrays;
  std::vector<checkpoint_section> result = {{"residual", summed, a.residual},
                                            {"first moment", sharded, a.m},
                                            {"age", sharded, a.age},
                                            {"masks", masks, s.masks.ring().masks()}};
  // An empty shard has them too.
  if (s.config.keeps_second_moment) result.emplace_back("second moment", sharded, a.v);
  if (s.config.keeps_weights()) result.emplace_back(rest_section, sharded, a.rest).required = false;
  for (auto& section : result) section.copy = optimizer_state<C>::runtime::copy;
  return result;
}

template <communicator C>
void save_state(optimizer_state<C>& s, typename C::context_type const& ctx, std::ostream& out) {
  auto const op = s.who("sparse_optimizer::save");
  s.expect_ready(op, ctx);
  s.order.guarded([&] { s.masks.ring().wait_all(ctx); });
  auto const now = s.observe(ctx);
  save_checkpoint(op, out, header_of(s, now.steps, now.skipped_steps), s.layout, sections_of(s));
}

//! Ends what is in flight. The result reads files without changing the optimizer.
template <communicator C>
[[nodiscard]] checkpoint_loader loader_of(optimizer_state<C>& s,
                                          typename C::context_type const& ctx) {
  auto const op = s.who("sparse_optimizer::load");
  expect_scratch(op, ctx.scratch.size(), s.needed_scratch);
  // Within a step the masks take the memory of its messages.
  if (!s.masks.ring().drain(ctx, *s.comm) || s.order.next == step_part::update)
    s.order.next = step_part::none;
  return checkpoint_loader(op, header_of(s, 0, 0), s.layout, sections_of(s));
}

template <communicator C>
void restore_state(optimizer_state<C>& s, checkpoint_loader& loader) {
  auto const op = s.who("sparse_optimizer::load");
  s.order.next = step_part::none;  // until all of it is here
  auto const& header = loader.commit();
  s.resume(op, header.step, header.skipped);
  s.masks.adopt(op, s.slots.calls(), loader.masks());
  s.loaded = loaded_facts{loader.masks_hash(), header.whole_master_weights};
  s.order.next = step_part::check;
}

}  // namespace scape::detail
