// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The checks of the fused overloads, which take a step_plan.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <cstddef>
#include <cstdint>
#include <string>

#include <scape/compat/step_plan.hpp>
#include <scape/concepts.hpp>
#include <scape/detail/base/overlap.hpp>
#include <scape/detail/collective/transfer.hpp>
#include <scape/detail/host/runtime.hpp>
#include <scape/detail/mask/masked_shards.hpp>
#include <scape/detail/update/staleness.hpp>

namespace scape::detail {

//! The buffer behind a pointer that must lead to `count` elements.
template <class T>
named_buffer non_null(caller who, char const* name, T const* data, std::int64_t count) {
  expect(data != nullptr || count == 0, who, [&] {
    return std::string(name) + " is null, expected " + std::to_string(count) + " elements";
  });
  return {name, data, count};
}

//! Checks that the plan and the buffers are this rank's, and of the same step.
template <communicator C>
void expect_fused(caller who, typename C::context_type const& ctx, C const& comm,
                  step_plan const& plan, message_buffers const& buffers) {
  runtime<typename C::context_type>::expect_usable(who, ctx, comm);
  expect_one_shard_per_rank(who, plan.layout);
  expect_equal(who, "the rank of the step_plan", plan.rank, comm.rank());
  constexpr auto advice = "pass step_memory::buffers() of the same step";
  expect_equal(who, "the number of bytes for all messages", std::ssize(buffers.all),
               messages::total(plan.messages.all()), advice);
  expect_equal(who, "the number of bytes for the own message", std::ssize(buffers.own),
               plan.messages.block(plan.rank), advice);
}

//! step_memory does not know the communicator, so on a device it always leaves room for seals. A
//! bad one skips the rest of the step.
template <communicator C>
[[nodiscard]] auto fused_transfer(caller who, C& comm, step_plan const& plan,
                                  masked_shards const& shards) {
  constexpr std::int64_t room =
      runtime<typename C::context_type>::pads_all_gather ? sizeof(seal) : 0;
  return transfer<C, no_signature, room>(who, comm, shards, plan.format,
                                         seal_alarm{nullptr, {const_cast<bool*>(plan.skipped)}});
}

}  // namespace scape::detail
