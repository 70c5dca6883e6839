// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What a backend provides. host/ and cuda/ specialize these templates, and overload the passes
//! (pack, reduce, unpack, update, ...) on the context. A pass takes a `caller` first and is called
//! unqualified, so that argument-dependent lookup finds a backend that is included later.

#include <scape/workspace.hpp>

namespace scape::detail {

//! Copies, fills, synchronization and capture. If it is incomplete, include <scape/scape.cuh>.
template <class Context>
struct runtime;

//! Validates a mask and prepares it for the passes. If it is incomplete, include <scape/scape.cuh>.
template <class Context>
struct mask_index;

//! The context with the scratch memory that `used` has left.
template <class Context>
[[nodiscard]] Context with_scratch(Context ctx, arena const& used) noexcept {
  ctx.scratch = used.rest();
  return ctx;
}

//! The counterpart of workspace_size::add_bytes().
[[nodiscard]] inline std::span<std::byte> take_bytes(arena& memory, std::size_t bytes) {
  return memory.take<std::byte>(static_cast<std::int64_t>(bytes));
}

//! Neighbours that one instruction loads or stores.
template <class T, int Width>
struct alignas(sizeof(T) * Width) element_pack {
  T values[static_cast<unsigned>(Width)];
};

}  // namespace scape::detail
