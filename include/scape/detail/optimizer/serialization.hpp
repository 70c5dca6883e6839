// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Saves and loads an optimizer's state through streams. detail/checkpoint/ has the format.

#include <ostream>
#include <span>
#include <string>

#include <scape/detail/checkpoint/format.hpp>
#include <scape/detail/checkpoint/loader.hpp>
#include <scape/detail/checkpoint/stream_source.hpp>
#include <scape/detail/optimizer/interrupted.hpp>
#include <scape/detail/optimizer/saved_flight.hpp>
#include <scape/detail/optimizer/state.hpp>
#include <scape/detail/optimizer/state_sections.hpp>

namespace scape::detail {

//! Waits for all running work, and returns a view of the optimizer's state for saving. The view is
//! valid until the next step.
template <communicator C>
[[nodiscard]] state_view view_of(caller op, optimizer_state<C>& s,
                                 typename C::context_type const& ctx) {
  s.expect_ready(op, ctx);
  s.expect_no_pieces(op);
  s.join(ctx);
  s.order.guarded([&] { s.complete_masks(ctx); });
  auto const now = s.observe(ctx);
  auto view = view_at(s, now.steps, now.skipped_steps);
  if (s.in_flight()) s.delay->saved = stored_flight_of(op, ctx, s, now.skipped);
  if (auto& [kind, words] = s.in_flight() ? s.delay->saved : s.loaded.flight;
      kind != stored_flight::none) {
    view.sections.emplace_back(stored_flight::section_names[kind], spread::sharded,
                               std::span(words));
  }
  return view;
}

template <communicator C>
void save_state(optimizer_state<C>& s, typename C::context_type const& ctx, std::ostream& out) {
  auto const op = s.who("sparse_optimizer::save");
  auto held =
      s.has_failed() ? interrupted_state(op, s, halt(op, s, ctx)) : held_state(view_of(op, s, ctx));
  save_checkpoint(op, out, held.view().header, held.view().sections);
}

//! Ends all running collectives, and returns a loader for this optimizer. Reading a checkpoint into
//! the loader does not change the optimizer; restore_state() does that.
template <communicator C>
[[nodiscard]] checkpoint_loader loader_of(optimizer_state<C>& s,
                                          typename C::context_type const& ctx) {
  auto const op = s.who("sparse_optimizer::load");
  expect_scratch(op, ctx.scratch.size(), s.needed_scratch);
  s.drain(op, ctx);
  auto const& o = s.config.options;
  checkpoint_loader loader(op, {stored_rule(s), o.lag, 0, 0, o.beta1}, s.model(), s.where,
                           sections_of(s), s.damping ? &s.damping->plan() : nullptr);
  if (s.binding.audits) loader.check_shapes(!o.allow_reshape);
  if (s.binding.audits && !s.rates.values().empty()) loader.read_rates();
  if (s.binding.audits && !s.jumps.values().empty()) loader.read_history();
  return loader;
}

//! Gives an optimizer with buckets the recipe's warm-up, or none. It must have been made with that
//! warm-up, whose memory also suffices without one.
template <communicator C>
void set_default_warm_up(optimizer_state<C>& s, bool wanted) {
  s.config.options.ramp_steps = wanted ? default_ramp_steps : -1;
  s.intake->warm_up = {s, s.config, s.intake->sizes, warm_up_sizes<C>::allowance(s)};
}

template <communicator C>
void restore_state(optimizer_state<C>& s, checkpoint_loader& loader) {
  auto const op = s.who("sparse_optimizer::load");
  s.order.fail();  // The optimizer counts as failed until the whole state is restored.
  auto const& header = loader.commit();
  if (s.binding.has_default_warm_up) set_default_warm_up(s, header.warms_up);
  s.resume(op, header.step, header.skipped);
  s.adopt_masks(op, loader.masks());
  if (s.damping) s.damping->restore(op, loader.damping_state());
  s.rates.restore(loader.rates());
  s.jumps.restore(loader.history());
  s.loaded = loaded_facts<C>{loader.masks_hash(), header.whole_master_weights, loader.take_flight(),
                             next_loaded_changes<C>};
  s.origin = {};
  s.kept = nullptr;
  s.order.recover();
}

//! Warns if the checkpoint that was just loaded had been saved after a failed step, or with other
//! shapes.
template <class Loader>
void warn_of_loaded_state(Loader const& loader) {
  if (auto const change = loader.changed_shape(); !change.empty()) warn(loader.who(), change);
  if (loader.is_interrupted())
    warn(loader.who(), describe_interruption(loader.calls(), loader.lost_ranks()));
}

}  // namespace scape::detail
