// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The collectives of a fused step, in which the owner updates straight from the encoded messages,
//! and the checks of their public overloads. sparse_optimizer makes its own masks and skips the
//! checks.

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>

#include <scape/concepts.hpp>
#include <scape/detail/base/overlap.hpp>
#include <scape/detail/base/scratch_lease.hpp>
#include <scape/detail/collective/chunked_exchange.hpp>
#include <scape/detail/host/pack.hpp>
#include <scape/detail/host/runtime.hpp>
#include <scape/detail/host/unpack.hpp>
#include <scape/detail/message/replica.hpp>
#include <scape/detail/update/staleness.hpp>
#include <scape/step_plan.hpp>

namespace scape::detail {

//! Scratch bytes of each pass of a fused step.
template <class Context>
[[nodiscard]] std::size_t fused_scratch_bytes(layout const& layout) {
  return workspace_size()
      .add_bytes(mask_index<Context>::bytes(layout, layout.shards()))
      .template add<double>(window_count(layout.max_shard_size()))
      .bytes();
}

enum class mask_origin : std::uint8_t {
  user,  //!< its bits are checked
  topk   //!< exact by construction
};

//! Makes `shards` ready for the passes, in the context's scratch memory.
template <class Context>
[[nodiscard]] masked_shards indexed(caller who, Context const& ctx, masked_shards shards,
                                    mask_origin origin) {
  scratch_lease::expect_free(who, ctx.scratch);
  arena scratch(ctx.scratch, who);
  if (origin == mask_origin::user) mask_index<Context>::check(who, ctx, shards, scratch);
  if (shards.prefix == nullptr) mask_index<Context>::build(who, ctx, shards, scratch);
  return shards;
}

//! How packing and the all-to-all overlap: see chunked_exchange.hpp.
template <class Context>
struct exchange_overlap {
  int rounds = 1;
  typename runtime<Context>::beside const* beside = nullptr;  //!< needed for more than one round
};

template <communicator C, class Gradient>
received_messages fused_reduce_scatter(typename C::context_type const& ctx, C& comm,
                                       step_plan const& plan, Gradient const* gradient,
                                       float* residual, grow_older ages,
                                       message_buffers const& buffers,
                                       mask_origin origin = mask_origin::topk,
                                       exchange_overlap<typename C::context_type> overlap = {}) {
  caller const who{"sparse_reduce_scatter", comm.rank(), comm.size()};
  auto const shards = indexed(who, ctx, shards_of(plan), origin);
  std::optional<typename C::handle_type> travelling;
  for (int c = 0; c < overlap.rounds; ++c) {
    bool const last = c + 1 == overlap.rounds;
    auto const round = round_of(who.rank, who.size, c, overlap.rounds);
    auto const first = plan.layout.begin(round.to.first);
    pack_with_feedback(
        who, ctx, shards.only(round.to.first, round.to.last - round.to.first),
        {.format = plan.format,
         .data = buffers.others.data() + block_begin(plan.messages.to(), round.to.first),
         .own = last ? plan.rank - round.to.first : -1,
         .apart = buffers.own.data()},
        error_feedback<Gradient, grow_older>{gradient + first, residual + first, 0,
                                             plan.coefficient, ages});
    if (travelling) travelling->wait(ctx);
    if (round.local) break;
    auto& counts = plan.messages.round_counts();
    auto const send = round.to.blocks(buffers.others, plan.messages.to(), counts.to);
    auto const recv = round.from.blocks(buffers.received, plan.messages.from(), counts.from);
    travelling = comm.exchange(last ? ctx : overlap.beside->after(who, ctx), send, counts.to, recv,
                               counts.from);
    if (last) travelling->wait(ctx);
  }
  return {buffers.own.data(), buffers.received.data(), comm.rank(), comm.size(),
          plan.messages.shape(comm.rank()).bytes()};
}

template <communicator C, class Weight>
void fused_all_gather(typename C::context_type const& ctx, C& comm, step_plan const& plan,
                      message_buffers const& buffers, Weight* weights,
                      mask_origin origin = mask_origin::topk) {
  if (comm.size() == 1) return;
  caller const who{"sparse_all_gather", comm.rank(), comm.size()};
  comm.all_gather(ctx, buffers.returned, buffers.all, plan.messages.all()).wait(ctx);
  unpack(who, ctx, indexed(who, ctx, shards_of(plan), origin),
         {.format = plan.format,
          .data = buffers.all.data(),
          .own = plan.rank,
          .omit_own = true,
          .stride = plan.messages.stride()},
         apply_to<Weight>{weights, plan.format == wire::float32});
}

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
               plan.messages.shape(plan.rank).bytes(), advice);
}

}  // namespace scape::detail
