// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What a backend provides. host/ and cuda/ specialize these templates, and overload the passes
//! (pack, reduce, unpack, update, ...) on the context. A pass takes a `caller` first and is called
//! unqualified, so that argument-dependent lookup finds a backend that is included later.

#include <scape/workspace.hpp>

namespace scape::detail {

//! A backend's operations for copying, filling, synchronization and graph capture. If the compiler
//! reports an incomplete type, include <scape/scape.cuh>.
template <class Context>
struct runtime;

//! Validates a mask and builds the index that the passes need. If the compiler reports an
//! incomplete type, include <scape/scape.cuh>.
template <class Context>
struct mask_index;

//! Returns a copy of `ctx` whose scratch memory is the unallocated remainder of the arena `used`.
template <class Context>
[[nodiscard]] Context with_scratch(Context ctx, arena const& used) noexcept {
  ctx.scratch = used.rest();
  return ctx;
}

//! Allocates raw bytes from the arena. Reserve them with workspace_size::add_bytes().
[[nodiscard]] inline std::span<std::byte> take_bytes(arena& memory, std::size_t bytes) {
  return memory.take<std::byte>(static_cast<std::int64_t>(bytes));
}

//! Adjacent elements, aligned so that one vector instruction can load or store them.
template <class T, int Width>
struct alignas(sizeof(T) * Width) element_pack {
  T values[static_cast<unsigned>(Width)];
};

}  // namespace scape::detail
