// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Optional features that the `communicator` concept does not require. comm/nccl.hpp specializes
//! these templates.

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>

#include <scape/error.hpp>

namespace scape::detail {

//! Thrown by one of a hierarchy's two communicators when the other one has lost a peer.
//! hints::fail_together() links the two.
struct other_level_error : peer_error {
  explicit other_level_error(peer_error const& cause) : peer_error(cause) {}
};

//! Hints that let scape's built-in communicators wait less. They never affect results, and by
//! default they do nothing.
template <class C>
struct default_hints {
  //! Declares that the next operation continues the previous one, so the host need not wait before
  //! starting it.
  static void continue_operation(C&) noexcept {}
  //! Declares that two communicators share a stream, so a wait on either must end if the other
  //! fails.
  static void fail_together(C&, C&) noexcept {}
  //! Returns an identifier that is equal for all ranks on the same machine.
  [[nodiscard]] static std::uint64_t machine() noexcept { return 0; }
  //! Collective. Tells the communicator the machine() of every rank.
  static void set_machines(C&, std::span<std::uint64_t const>) noexcept {}
  //! Declares that a delayed step starts on this communicator. Only the job's rank 0 calls it.
  static void note_delay(C&) noexcept {}
  //! Mark the work that a delayed step runs in the background, on that work's context.
  static void begin_tail(C&, auto const&) noexcept {}
  static void end_tail(C&, auto const&) noexcept {}
};

template <class C>
struct hints : default_hints<C> {};

//! A CUDA communicator that sends through pinned memory, and whose waits block the host.
template <class C>
concept stages_through_host = requires(C& comm, std::size_t bytes) {
  comm.reserve_pinned(bytes);
};

struct registered_memory {
  std::span<std::byte> bytes;
  std::shared_ptr<void> owner;  //!< deregisters and frees `bytes` when it is released
};

//! Provides the memory for sparse_optimizer_options::register_memory.
template <class C>
struct registration {
  //! Allocates zero-filled memory that is registered with the communicator, which must outlive it.
  //! This default version throws, because only NCCL supports registration.
  [[nodiscard]] static registered_memory allocate(caller who, C&, std::size_t) {
    expect(false, who, "register_memory needs an nccl_communicator or an nccl_communicator_ref");
    return {};
  }
  //! Whether the address is in memory from allocate().
  [[nodiscard]] static bool contains(C const&, void const*) noexcept { return false; }
};

//! An optional all-to-all-v whose blocks need not be contiguous, for communicators that run one
//! operation at a time. A specialization provides start(comm, ctx, send, recv), which takes equally
//! many blocks per rank in each direction and returns a handle. Block i is for rank i % size.
template <class C>
struct scattered_exchange {};

using send_blocks = std::span<std::span<std::byte const> const>;
using recv_blocks = std::span<std::span<std::byte> const>;

template <class C>
concept has_scattered_exchange = requires(C& comm, typename C::context_type const& ctx) {
  scattered_exchange<C>::start(comm, ctx, send_blocks(), recv_blocks());
};

}  // namespace scape::detail
