// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Dense collectives and point-to-point messages on typed spans. Every communicator of scape has
//! them; the sparse primitives do not need them.

#include <algorithm>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <type_traits>

#include <scape/concepts.hpp>
#include <scape/context/host.hpp>
#include <scape/detail/comm/typed_arguments.hpp>
#include <scape/detail/comm/typed_call.hpp>
#include <scape/error.hpp>

namespace scape {

//! An element type that an operation may write.
template <class T>
concept receivable = transportable<T> && !std::is_const_v<T>;

//! Base class of scape's communicators.
//!
//! Each operation checks its arguments, starts, and returns a handle. Invalid arguments throw
//! argument_error before anything starts. On CUDA the operation is enqueued on ctx.stream, takes
//! device memory and may be captured in a graph. Do not touch the buffers until `wait`; `counts`,
//! which has one element count per rank, may be reused immediately. All ranks must start the same
//! collectives, typed or not, in the same order and with equal counts, types, operators and roots.
//! A lost or disagreeing peer raises peer_error.
//!
//! `handle.ready(context)` advances operations without waiting. Once it is true, the operation is
//! complete, as after `wait`. It throws what `wait` would throw, but ignores the timeout.
//!
//! Host reductions take any stateless operator that does not throw. They combine in rank order and
//! accumulate 16-bit floats in float, so threads and MPI give bitwise identical results. NCCL takes
//! std::plus and scape::maximum on its own types, and chooses the order and rounding itself.
//! scape::maximum ignores NaN on every backend, unless all ranks have one.
template <class Communicator, class Context, class Handle, class Reductions>
class typed_operations {
 public:
  //! Concatenates the ranks' `send` (counts[rank()] elements) in `recv` (the sum of counts). `send`
  //! is this rank's block of `recv` or does not overlap it.
  template <receivable T>
  Handle all_gather(Context const& ctx, std::type_identity_t<std::span<T const>> send,
                    std::span<T> recv, std::span<std::int64_t const> counts) const {
    auto const call = erased_call<T>(detail::call_kind::all_gather, send, recv, -1, counts);
    detail::typed::expect_blocks(caller_of(call), {"send", send}, {"recv", recv}, counts,
                                 sizeof(T));
    return derived().start_transfer(ctx, call);
  }

  //! Reduces the ranks' `send` (the sum of counts) and leaves block rank() in `recv`
  //! (counts[rank()] elements). `recv` is this rank's block of `send` or does not overlap it.
  template <receivable T, class Op = std::plus<>>
  requires(Reductions::template supports<T, Op>) Handle
      reduce_scatter(Context const& ctx, std::type_identity_t<std::span<T const>> send,
                     std::span<T> recv, std::span<std::int64_t const> counts, Op = {})
  const {
    auto const call = erased_call<T, Op>(detail::call_kind::reduce_scatter, send, recv, -1, counts);
    detail::typed::expect_blocks(caller_of(call), {"recv", recv}, {"send", send}, counts,
                                 sizeof(T));
    return derived().template start_reduction<T, Op>(ctx, call);
  }

  //! Reduces the ranks' `send` into every rank's `recv`. The spans have the same length, and are
  //! identical or do not overlap.
  template <receivable T, class Op = std::plus<>>
  requires(Reductions::template supports<T, Op>) Handle
      all_reduce(Context const& ctx, std::type_identity_t<std::span<T const>> send,
                 std::span<T> recv, Op = {})
  const {
    auto const call = erased_call<T, Op>(detail::call_kind::all_reduce, send, recv);
    detail::typed::expect_alike(caller_of(call), {"send", send}, {"recv", recv}, sizeof(T));
    return derived().template start_reduction<T, Op>(ctx, call);
  }

  //! Copies `data` of rank `root` to all ranks.
  template <receivable T>
  Handle broadcast(Context const& ctx, std::span<T> data, int root) const {
    auto const call = erased_call<T>(detail::call_kind::broadcast, data, data, root);
    detail::typed::expect_rank(caller_of(call), "root", root);
    return derived().start_transfer(ctx, call);
  }

  //! Completes when every rank has started it. Host only.
  Handle barrier(Context const& ctx) const requires std::same_as<Context, host_context> {
    return derived().start_transfer(ctx, {{.kind = detail::call_kind::barrier}});
  }

  //! Sends `data` to rank `to`, which may be this rank and calls `recv` with the same type and
  //! length. Messages from one rank to another match in the order they are started. Either side
  //! completes only after the other has started, so ranks that send to each other start both sides
  //! before they wait. On the host, any number may be in flight, independently of collectives. On
  //! NCCL they run in stream order: start sides that depend on each other in one nccl_group.
  template <receivable T>
  Handle send(Context const& ctx, std::span<T const> data, int to) const {
    auto const call = erased_call<T>(detail::call_kind::send, data, {}, to);
    detail::typed::expect_message(caller_of(call), {"data", data}, "to", to);
    return derived().start_transfer(ctx, call);
  }

  //! Receives the next message of rank `from` into `data`; see `send`.
  template <receivable T>
  Handle recv(Context const& ctx, std::span<T> data, int from) const {
    auto const call = erased_call<T>(detail::call_kind::recv, {}, data, from);
    detail::typed::expect_message(caller_of(call), {"data", data}, "from", from);
    return derived().start_transfer(ctx, call);
  }

 private:
  friend Communicator;
  typed_operations() = default;

  [[nodiscard]] Communicator const& derived() const noexcept {
    return static_cast<Communicator const&>(*this);
  }
  [[nodiscard]] detail::caller caller_of(detail::typed_call const& call) const noexcept {
    return {name_of(call.kind), derived().rank(), derived().size()};
  }
  template <class T, class Op = void>
  static detail::typed_call erased_call(detail::call_kind what, std::span<T const> in,
                                        std::span<T> out, int root = -1,
                                        std::span<std::int64_t const> counts = {}) noexcept {
    return {{what, root, detail::type_name<T>(), detail::type_name<Op>(), sizeof(T),
             std::max(std::ssize(in), std::ssize(out))},
            counts,
            reinterpret_cast<std::byte const*>(in.data()),
            reinterpret_cast<std::byte*>(out.data())};
  }
};

}  // namespace scape
