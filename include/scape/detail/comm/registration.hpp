// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Memory that is registered with a communicator, for sparse_optimizer_options::register_memory.

#include <cstddef>
#include <memory>
#include <span>

#include <scape/error.hpp>

namespace scape::detail {

struct registered_memory {
  std::span<std::byte> bytes;
  std::shared_ptr<void> owner;  //!< deregisters and frees them
};

//! For communicators that register nothing; comm/nccl.hpp specializes it.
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

}  // namespace scape::detail
