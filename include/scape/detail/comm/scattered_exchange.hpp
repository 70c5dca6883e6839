// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! An all-to-all-v whose blocks lie anywhere, for communicators that run one operation at a time.

#include <cstddef>
#include <span>

namespace scape::detail {

//! comm/nccl.hpp specializes it with start(comm, ctx, send, recv), which takes a block for every
//! rank in each direction and returns the operation's handle.
template <class C>
struct scattered_exchange {};

using send_blocks = std::span<std::span<std::byte const> const>;
using recv_blocks = std::span<std::span<std::byte> const>;

template <class C>
concept has_scattered_exchange = requires(C& comm, typename C::context_type const& ctx) {
  scattered_exchange<C>::start(comm, ctx, send_blocks(), recv_blocks());
};

}  // namespace scape::detail
