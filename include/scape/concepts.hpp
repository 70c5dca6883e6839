// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What scape asks of communicators, contexts and scores.
//!
//! A communicator moves bytes between ranks; all arithmetic is scape's own. A class of your own
//! with
//!
//!     using context_type = scape::host_context;      // or cuda_context
//!     using handle_type = ...;                       // movable, with wait(context_type const&)
//!     int rank() const noexcept;
//!     int size() const noexcept;
//!     handle_type all_gather(context_type const&, std::span<std::byte const> send,
//!                            std::span<std::byte> recv, std::span<std::int64_t const> counts);
//!     handle_type exchange(context_type const&, std::span<std::byte const> send,
//!                          std::span<std::int64_t const> send_counts, std::span<std::byte> recv,
//!                          std::span<std::int64_t const> recv_counts);
//!
//! Counts are bytes, one per rank, and may be 0; blocks lie in rank order
//! without gaps. all_gather brings every rank's `send`, counts[rank()] bytes, to all ranks; `send`
//! may be the rank's own block of `recv`. exchange brings block r of `send` to rank r: the
//! recv_counts[s] of a rank equal the send_counts[that rank] of rank s.
//!
//! Both return a handle, as soon as they can; `wait` completes the operation (threads, MPI, host
//! staging) or orders the context's stream behind it (NCCL). Until then the caller leaves the
//! buffers alone; counts may change at once. Every rank starts the same operations in the same
//! order, and waits for them in any.
//!
//! One on streams should have `void synchronize(cuda_context const&)` too, which waits for the
//! stream and throws where a peer is gone: without it, scape waits as long as the stream does.

#include <concepts>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <type_traits>

#include <scape/config.hpp>
#include <scape/detail/base/maximum.hpp>
#include <scape/float16.hpp>

namespace scape {

//! Where a primitive runs and the scratch memory it may use.
template <class X>
concept execution_context = requires(X const& context) {
  { context.scratch } -> std::convertible_to<std::span<std::byte>>;
};

//! A started operation. scape waits for each once, but for the last masks of a training. Destroying
//! one before that completes it on the host; on a stream it goes on.
template <class H, class X>
concept operation_handle = std::movable<H> && requires(H& handle, X const& context) {
  { handle.wait(context) } -> std::same_as<void>;
};

template <class C>
concept communicator = requires(C& comm, C const& observed, typename C::context_type const& context,
                                std::span<std::byte const> send, std::span<std::byte> recv,
                                std::span<std::int64_t const> counts) {
  requires execution_context<typename C::context_type>;
  requires operation_handle<typename C::handle_type, typename C::context_type>;
  { observed.rank() }
  noexcept->std::same_as<int>;
  { observed.size() }
  noexcept->std::same_as<int>;
  { comm.all_gather(context, send, recv, counts) } -> std::same_as<typename C::handle_type>;
  { comm.exchange(context, send, counts, recv, counts) } -> std::same_as<typename C::handle_type>;
};

//! Larger of two; a reduction operator beside std::plus<>. For floating-point types it is IEEE
//! 754's maximumNumber, like ncclMax: the result is NaN only if both are, and +0 is above -0. So
//! the order of the ranks does not matter.
struct maximum {
  template <class T>
  constexpr T operator()(T a, T b) const noexcept {
    if constexpr (std::floating_point<T> || detail::is_16_bit_float<T>) {
      return detail::maximum_number(a, b);
    } else {
      return a < b ? b : a;
    }
  }
};

//! Values a communicator may move: trivially copyable.
template <class T>
concept transportable = std::is_trivially_copyable_v<T>;

//! f(i) for i = 0 ... n-1 gives the score of element i of a shard. It must not throw.
template <class F>
concept score = requires(F const& f, std::int64_t i) {
  { f(i) } -> std::same_as<float>;
};

}  // namespace scape
