// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A blocking all-gather of host values over a communicator of any backend, for set-up and
//! checkpoints.

#include <algorithm>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/detail/base/scratch_lease.hpp>
#include <scape/detail/comm/sealed.hpp>
#include <scape/detail/host/runtime.hpp>

namespace scape::detail {

//! Returns all ranks' `own` values, concatenated in rank order. Every rank must pass the same
//! number of values. On CUDA they are staged in the context's scratch memory, or in a new buffer if
//! that is too small.
template <transportable T, communicator C>
[[nodiscard]] std::vector<T> gather_values(caller who, typename C::context_type ctx, C& comm,
                                           std::vector<T> const& own) {
  using backend = runtime<typename C::context_type>;
  auto const ranks = at(comm.size());
  std::vector<T> all(ranks * own.size());
  auto const send = std::as_bytes(std::span(own));
  auto const recv = std::as_writable_bytes(std::span(all));
  std::vector<std::int64_t> const counts(ranks, sealed_size<C>(std::ssize(send)));
  if constexpr (std::same_as<typename C::context_type, host_context>) {
    comm.all_gather(ctx, send, recv, counts).wait(ctx);
  } else {
    scratch_lease::expect_free(who, ctx.scratch);
    backend::synchronize(who, ctx, comm);
    auto const block = at(counts.front());
    std::vector<std::byte> blocks(ranks * block);
    auto const needed = workspace_size().add_bytes(blocks.size()).bytes();
    std::optional<typename backend::buffer> larger;
    if (ctx.scratch.size() < needed) ctx.scratch = larger.emplace(needed).bytes();
    arena memory(ctx.scratch, who);
    auto const staged = memory.take<std::byte>(std::ssize(blocks));
    std::ranges::copy(send, blocks.data());
    backend::copy(who, staged.data() + at(comm.rank()) * block, blocks.data(), block);
    sealed_collective(who, with_scratch(ctx, memory), comm).all_gather(staged, counts).wait(ctx);
    backend::synchronize(who, ctx, comm);
    backend::copy(who, blocks.data(), staged.data(), staged.size());
    for (std::size_t r = 0; r < ranks; ++r)
      std::copy_n(blocks.data() + r * block, send.size(), recv.data() + r * send.size());
  }
  return all;
}

}  // namespace scape::detail
