// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Divides a step's batch by the ranks' speeds: see sparse_optimizer::next_micro_batch().
//!
//! A division lasts for one step, and takes the place of the trainer's shares and gradient divisor.
//! share_times.hpp brings the ranks' times to the host.

#include <algorithm>
#include <cstdint>
#include <memory>
#include <numeric>
#include <optional>

#include <scape/detail/base/warning.hpp>
#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

//! Returns the divisor that makes a divided step's gradient the mean of its micro-batches.
template <communicator C>
[[nodiscard]] float divided_divisor(optimizer_state<C> const& s, float given) noexcept {
  return given * static_cast<float>(s.pacing->total) / static_cast<float>(s.who_in_job().size);
}

//! Restores the trainer's arguments if an earlier step was divided. Call it as a step begins.
template <communicator C>
void end_earlier_division(caller op, typename C::context_type const& ctx, optimizer_state<C>& s) {
  if (!s.pacing || s.pacing->step == s.pacing->no_step || s.is_divided()) return;
  s.pacing->step = s.pacing->no_step;
  s.set_shares(op, ctx, s.pacing->given_shares);
  s.arguments.set_divisor(op, ctx, s.pacing->given_divisor, s.trainer_state());
}

//! Returns the arguments that apply if the trainer gives these, which must be valid.
template <communicator C>
[[nodiscard]] step_arguments with_division(caller op, optimizer_state<C> const& s,
                                           step_arguments given) {
  if (!s.is_divided()) return given;
  expect(std::ranges::equal(given.shares, s.pacing->given_shares), op,
         "the shares have changed within a step; set them before its first next_micro_batch()");
  given.shares = s.pacing->counts;
  given.gradient_divisor = divided_divisor(s, given.gradient_divisor);
  return given;
}

//! Notes that the trainer has set these arguments, which replace an earlier step's division.
template <communicator C>
void note_arguments(optimizer_state<C>& s, step_arguments const& given) noexcept {
  if (s.pacing) s.pacing->given_divisor = given.gradient_divisor;
  if (s.pacing && !s.is_divided()) s.pacing->step = s.pacing->no_step;
}

//! Ends the loop of a trainer that has left it without a last call. Call it once a step has all its
//! gradients.
template <communicator C>
void end_micro_batches(caller op, typename C::context_type const& ctx, optimizer_state<C>& s) {
  if (!s.is_divided()) return;
  auto& p = *s.pacing;
  if (std::exchange(p.left, {}).size() > 0) {
    warn(op, "the step came before the last of next_micro_batch(), so its gradient is too small");
  } else {
    p.clock.stop(op, ctx);
  }
  p.is_looping = false;
}

template <communicator C>
void divide_step(caller op, typename C::context_type const& ctx, optimizer_state<C>& s,
                 std::int64_t total) {
  int const local_rank = s.where.part.index, width = s.where.part.count;
  expect(total >= 1, op, [&] {
    return concat({"the number of micro-batches is ", total, ", expected at least 1"});
  });
  expect(total % width == 0, op, [&] {
    return concat({"the number of micro-batches is ", total, ", expected a multiple of ", width,
                   ", since the ranks of a node get equally many"});
  });
  expect(!s.within_step(), op,
         "this step already has gradients; loop once per step, before its first gradient");
  s.order.expect_next(op, step_phase::idle);
  expect(!optimizer_state<C>::runtime::is_capturing(op, ctx), op,
         "a divided step cannot be captured");
  if (!s.pacing) s.pacing = std::make_unique<pace<typename C::context_type>>(s.ranks(), width);
  auto& p = *s.pacing;
  if (p.step == p.no_step) {
    p.given_divisor = s.arguments.divisor();
    p.given_shares = s.shares;
  }
  auto const step = s.slots.calls();
  auto const seconds = p.times.by_node(op, step - division_lag, [&] { s.finish(ctx); });
  auto const counts = p.given_shares.empty() ? p.divider.by_times(total / width, seconds)
                                             : p.divider.by_speeds(total / width, p.given_shares);
  auto const own = counts[at(s.rank())];
  auto const first =
      width * std::accumulate(counts.begin(), counts.begin() + s.rank(), std::int64_t{0}) +
      local_rank * own;
  p.step = step;
  p.total = total;
  p.left = {first, first + own};
  p.is_looping = true;
  p.counts.assign(counts.begin(), counts.end());
  s.set_shares(op, ctx, p.counts);
  s.arguments.set_divisor(op, ctx, divided_divisor(s, p.given_divisor), s.trainer_state());
  // A step without the delay sends during its last backward pass, which may then wait for a slower
  // rank. So that micro-batch is timed only if there is no other.
  p.times_last = s.delays() || own <= 1;
  p.clock.start(op, ctx, p.times_last ? own : own - 1);
}

template <communicator C>
[[nodiscard]] std::optional<micro_batch> next_micro_batch(caller op,
                                                          typename C::context_type const& ctx,
                                                          optimizer_state<C>& s,
                                                          std::int64_t total) {
  if (!s.is_divided() || !s.pacing->is_looping) divide_step(op, ctx, s, total);
  auto& p = *s.pacing;
  expect_equal(op, "the number of micro-batches", total, p.total, "pass one number in a loop");
  if (p.left.size() == 1 && !p.times_last) p.clock.stop(op, ctx);
  if (p.left.size() > 0) return micro_batch{p.left.begin++, p.left.size() == 0};
  end_micro_batches(op, ctx, s);
  return std::nullopt;
}

}  // namespace scape::detail
