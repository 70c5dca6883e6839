// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What a communicator may offer beyond the concept. comm/nccl.hpp specializes these templates.

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>

#include <scape/error.hpp>

namespace scape::detail {

//! Thrown by a communicator whose partner in fail_together() has lost a peer.
struct other_level_error : peer_error {
  explicit other_level_error(peer_error const& cause) : peer_error(cause) {}
};

//! What scape tells its own communicators so that they wait less. No result depends on it.
template <class C>
struct hints {
  //! The next operation is a part of the last one, so the host need not wait to start it.
  static void continue_operation(C&) noexcept {}
  //! The two share a stream, so a wait on either ends when the other fails.
  static void fail_together(C&, C&) noexcept {}
  //! Equal for the ranks of one machine.
  [[nodiscard]] static std::uint64_t machine() noexcept { return 0; }
  //! Collective, with the machine() of every rank.
  static void set_machines(C&, std::span<std::uint64_t const>) noexcept {}
};

struct registered_memory {
  std::span<std::byte> bytes;
  std::shared_ptr<void> owner;  //!< deregisters and frees them
};

//! Provides the memory for sparse_optimizer_options::register_memory.
template <class C>
struct registration {
  //! Zero-filled memory. The communicator must outlive it.
  [[nodiscard]] static registered_memory allocate(caller who, C&, std::size_t) {
    expect(false, who, "register_memory needs an nccl_communicator or an nccl_communicator_ref");
    return {};
  }
  //! Whether the address is in memory from allocate().
  [[nodiscard]] static bool contains(C const&, void const*) noexcept { return false; }
};

//! An all-to-all-v whose blocks lie anywhere, for communicators that run one operation at a time.
//! start(comm, ctx, send, recv) takes a block per rank in each direction, and returns a handle.
template <class C>
struct scattered_exchange {};

using send_blocks = std::span<std::span<std::byte const> const>;
using recv_blocks = std::span<std::span<std::byte> const>;

template <class C>
concept has_scattered_exchange = requires(C& comm, typename C::context_type const& ctx) {
  scattered_exchange<C>::start(comm, ctx, send_blocks(), recv_blocks());
};

}  // namespace scape::detail
