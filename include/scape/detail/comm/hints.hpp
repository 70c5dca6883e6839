// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What scape tells its own communicators so that they wait less. No result depends on it.

#include <cstdint>
#include <span>

#include <scape/error.hpp>

namespace scape::detail {

//! Thrown by a communicator whose partner in fail_together() has lost a peer.
struct other_level_error : peer_error {
  explicit other_level_error(peer_error const& cause) : peer_error(cause) {}
};

//! comm/nccl.hpp specializes it.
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

}  // namespace scape::detail
