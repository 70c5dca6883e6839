// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Finds memory for the steps whose messages exceed the usual buffers: those of a short sparsity
//! warm-up, a flush, and a step whose loaded mask is denser than the options ask for.
//!
//! The warm-up allocates once, and frees that memory after its last step. The others free theirs
//! when their weight update is applied.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

template <communicator C>
SCAPE_COLD std::span<std::byte> resize_extra(caller op, typename C::context_type const& ctx,
                                             optimizer_state<C>& s, std::size_t bytes) {
  // Wait with a timeout first, because freeing would wait for the device without one.
  if (!optimizer_state<C>::on_host && !s.extra.allocator) {
    s.join(ctx);
    s.wait_for_mask_transfers(ctx);
    optimizer_state<C>::runtime::synchronize(op, ctx, *s.comm);
  }
  s.extra.resize(bytes);
  return s.extra.bytes();
}

//! Returns extra memory of at least `bytes`. If there is enough already, it is reused.
template <communicator C>
std::span<std::byte> reserve_extra(caller op, typename C::context_type const& ctx,
                                   optimizer_state<C>& s, std::size_t bytes) {
  return bytes <= s.extra.bytes().size() ? s.extra.bytes() : resize_extra(op, ctx, s, bytes);
}

template <communicator C>
SCAPE_COLD void make_more_room(caller op, typename C::context_type const& ctx,
                               optimizer_state<C>& s) {
  auto& in = *s.intake;
  bool const warms_up = s.call() < s.config.short_warm_up();
  auto const reserve = [&](std::size_t bytes) {
    in.use_workspace(op);  // A new allocation frees the memory of the previous step.
    return reserve_extra(op, ctx, s, std::max(bytes, warms_up ? in.warm_up.bytes : 0));
  };
  if (s.sends_in_pieces(s.call())) {
    bool const fits = in.sizes.piece <= in.workspace.size();
    auto const extra = reserve(fits ? 0 : in.sizes.piece);
    in.piece = fits ? in.workspace : extra;
    if (warms_up) in.pool = extra;
    in.pieces = piece_progress::due;
    return;
  }
  std::vector<std::int64_t> most;
  most.reserve(s.buckets.size());
  for (auto const& b : s.buckets) most.push_back(largest_count(b.plan));
  auto const sizes =
      warms_up ? in.warm_up.messages(s, s.config, most)
               : message_sizes<C>(s.bucket_layouts(), s.config, most, /*sends_each=*/true);
  in.place_messages(op, sizes, reserve(sizes.bytes()));
  if (warms_up) in.pool = in.shared;
}

//! Places the current step's messages in an optimizer with buckets, whose plans must be set.
template <communicator C>
void make_room(caller op, typename C::context_type const& ctx, optimizer_state<C>& s) {
  bool fits = s.call() >= s.config.short_warm_up();
  for (std::size_t b = 0; fits && b < s.buckets.size(); ++b)
    fits = largest_count(s.buckets[b].plan) <= s.intake->sizes.most[b];
  if (!fits) make_more_room(op, ctx, s);
}

//! Returns the memory for the current step's messages in an optimizer without buckets: `given` if
//! they fit into it, and otherwise an extra allocation.
template <communicator C>
SCAPE_NOINLINE std::span<std::byte> make_room(caller op, typename C::context_type const& ctx,
                                              optimizer_state<C>& s, std::span<std::byte> given) {
  if (!s.config.sizes_follow_density()) return given;
  auto const most = largest_count(s.buckets[0].plan);
  auto const bytes = message_bytes<C>(s.layout, s.options().format, most);
  return bytes <= given.size() ? given : reserve_extra(op, ctx, s, bytes);
}

//! Frees what make_room() has allocated, unless the next step needs it too. Call it once the step's
//! weight update is applied.
template <communicator C>
SCAPE_NOINLINE void end_messages(caller op, typename C::context_type const& ctx,
                                 optimizer_state<C>& s) {
  if (s.intake) s.intake->pieces = piece_progress::none;
  if (s.extra.bytes().empty() || s.call() + 1 < s.config.short_warm_up()) return;
  if (s.intake) s.intake->use_workspace(op);
  resize_extra(op, ctx, s, 0);
}

}  // namespace scape::detail
