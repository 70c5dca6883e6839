// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Typed collectives between rank threads. Each function computes one of calls.size() parts
//! straight from the ranks' buffers; no part reads or writes what another part writes.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/context/host.hpp>
#include <scape/detail/comm/collective_arguments.hpp>
#include <scape/detail/comm/ordered_fold.hpp>
#include <scape/detail/comm/threads/thread_call.hpp>

namespace scape::detail {

//! Copies the root's buffer to rank `part`. A barrier uses this function too, with no bytes to
//! copy.
inline void produce_broadcast(std::span<thread_call const> calls, int part) noexcept {
  auto const& call = calls[static_cast<std::size_t>(part)];
  if (!call.typed || call.bytes == 0) return;
  copy_bytes(call.recv, calls[static_cast<std::size_t>(call.typed->root)].send, call.bytes);
}

template <class T, class Op>
void produce_reduce_scatter(std::span<thread_call const> calls, int part) noexcept {
  auto const& call = calls[static_cast<std::size_t>(part)];
  auto const begin = block_begin(call.counts, part);
  ordered_fold<T, Op>(
      calls.size(), [&](std::size_t r) { return calls[r].send; }, begin,
      begin + call.counts[static_cast<std::size_t>(part)],
      [&](std::int64_t i, auto const* block, std::int64_t n) {
        store_elements<T>(call.recv, i - begin, block, n);
      });
}

template <class T, class Op>
void produce_all_reduce(std::span<thread_call const> calls, int part) noexcept {
  // Parts are multiples of this many elements, to avoid false sharing.
  constexpr std::int64_t grain = 64;
  auto const total = calls[0].bytes / std::int64_t{sizeof(T)};
  auto const [first, last] =
      part_of((total + grain - 1) / grain, part, static_cast<int>(calls.size()));
  ordered_fold<T, Op>(
      calls.size(), [&](std::size_t r) { return calls[r].send; }, first * grain,
      std::min(last * grain, total),
      [&](std::int64_t i, auto const* block, std::int64_t n) {
        for (auto const& call : calls) store_elements<T>(call.recv, i, block, n);
      });
}

}  // namespace scape::detail
