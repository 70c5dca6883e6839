// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Extracts the usable state of an optimizer whose step may have failed.
//!
//! A failure leaves the state's arrays valid. Each bucket's moments are from either before or after
//! its update, and the rank's own block of each mask is a complete top-k result. The all-gathered
//! masks and the messages may be incomplete, so they are left out.

#include <cstddef>
#include <cstdint>
#include <list>
#include <span>
#include <utility>
#include <vector>

#include <scape/detail/checkpoint/format.hpp>
#include <scape/detail/optimizer/state.hpp>
#include <scape/detail/optimizer/state_sections.hpp>

namespace scape::detail {

struct progress {
  std::int64_t steps = 0, skipped = 0;
  [[nodiscard]] std::int64_t calls() const noexcept { return steps + skipped; }
};

//! A state_view that also owns the memory of those sections that were copied to the host.
class held_state {
 public:
  explicit held_state(state_view view) : view_(std::move(view)) {}
  // The class is move-only, because a copy's sections would point into the original's memory.
  held_state(held_state&&) noexcept = default;
  held_state& operator=(held_state&&) noexcept = default;
  ~held_state() = default;

  [[nodiscard]] state_view& view() noexcept { return view_; }
  //! Points `section` to `bytes` bytes of new host memory that this object owns, and returns them.
  std::span<std::byte> own(checkpoint_section& section, std::size_t bytes) {
    section.copy = runtime<host_context>::copy;
    return section.bytes = copies_.emplace_back(bytes);
  }
  //! Copies all sections to host memory, so that the view no longer refers to the optimizer.
  void copy_to_host(caller who) {
    for (auto& section : view_.sections) {
      auto const from = section;
      from.copy(who, own(section, from.bytes.size()).data(), from.bytes.data(), from.bytes.size());
    }
  }

 private:
  state_view view_;
  std::list<std::vector<std::byte>> copies_;
};

//! Completes or abandons all running collectives, and returns how many steps were taken and
//! skipped. Afterwards the optimizer is either between two steps, or marked as failed.
template <communicator C>
progress halt(caller op, optimizer_state<C>& s, typename C::context_type const& ctx) {
  expect_scratch(op, ctx.scratch.size(), s.needed_scratch);
  s.drain(op, ctx);
  auto const now = s.read(s.arrays.state);
  if (now.broken || !s.order.is_at(step_phase::idle)) s.order.fail();
  return {now.steps, now.skipped_steps};
}

//! Returns the state of an optimizer after halt(), labelled with the step counts in `reached`. The
//! result is valid until the next step.
template <communicator C>
[[nodiscard]] held_state interrupted_state(caller op, optimizer_state<C>& s, progress reached) {
  using runtime = typename optimizer_state<C>::runtime;
  // In a dense, unquantized run, residual and staleness hold only the failed step. Clear them, or
  // that step would count twice when it is repeated.
  if (s.has_failed() && !s.lossy) {
    runtime::clear(op, {s.arrays.residual.data, s.arrays.residual.bytes(s.layout.size())});
    runtime::clear(op, std::as_writable_bytes(s.arrays.age));
  }
  if (s.has_failed() && s.damping) s.damping->discard_next(op);
  held_state held(view_at(s, reached.steps, reached.skipped));
  held.view().header.flags.interrupted = true;
  auto const& ring = s.masks.ring();
  auto const slots = at(s.slots.size());
  auto const block = at(mask_words(std::ssize(s.arrays.m))) * sizeof(mask_word);
  for (auto& section : held.view().sections) {
    if (section.kind != spread::masks) continue;
    auto const own = held.own(section, slots * block);
    for (std::size_t slot = 0; slot < slots; ++slot) {
      runtime::copy(op, own.data() + slot * block,
                    ring.local(static_cast<std::int64_t>(slot)).data(), block);
    }
  }
  return held;
}

}  // namespace scape::detail
