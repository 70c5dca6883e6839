// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What the three primitives of a sparse step share: sparse_reduce_scatter,
//! single_buffer_moment_rebuild and sparse_all_gather. All pointers are to the context's memory. On
//! a stream the work is enqueued; what the communicator throws (peer_error) passes through.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/compat/detail/messages.hpp>
#include <scape/detail/collective/transfer.hpp>
#include <scape/detail/message/message_set.hpp>
#include <scape/detail/update/update.hpp>
#include <scape/layout.hpp>
#include <scape/wire.hpp>
#include <scape/workspace.hpp>

namespace scape {

//! A step's mask and what follows from it.
struct step_plan {
  scape::layout const& layout;
  detail::messages const& messages;  //!< planned for the mask's counts
  wire format;
  int rank;
  mask_word const* mask;                     //!< global
  mask_word const* trained;                  //!< what is not frozen, global; null if nothing is
  scape::layout::group_range const* ranges;  //!< of the own shard
  detail::step_state const* state;           //!< a skipped step changes nothing
  bool const* skipped;       //!< of `state`, for the collectives, which do not know its type
  float const* coefficient;  //!< likewise
  // Results that CUDA passes can share. If null, each pass computes them.
  std::int64_t const* prefix = nullptr;  //!< of the mask's bits
  float const* sums = nullptr;           //!< of the received messages

  [[nodiscard]] mask_word const* block(int shard) const noexcept {
    return mask + shard * layout.words_per_shard();
  }
};

using detail::owned_state;
using detail::received_messages;

//! The memory for the messages of a step, from the first primitive to the last.
class message_buffers {
 public:
  //! Enough for any mask.
  [[nodiscard]] static std::size_t bytes(layout const& layout, wire format) {
    return detail::transfer_buffers::most_shared_bytes(layout, format, sizeof(detail::seal));
  }

  message_buffers() = default;
  message_buffers(arena& memory, detail::messages const& messages, int rank) {
    auto const sizes = messages.all();
    auto const before = detail::messages::total(sizes.first(static_cast<std::size_t>(rank)));
    own = memory.take<std::byte>(messages.block(rank));
    all = memory.take<std::byte>(detail::messages::total(sizes));
    others = all.first(static_cast<std::size_t>(detail::messages::total(messages.to())));
    returned = all.subspan(static_cast<std::size_t>(before),
                           static_cast<std::size_t>(sizes[static_cast<std::size_t>(rank)]));
    received = memory.take<std::byte>(detail::messages::total(messages.from()));
  }

  std::span<std::byte> others, own;  //!< what this rank sends to the others, and to itself
  std::span<std::byte> received;     //!< what the others send
  std::span<std::byte> all;          //!< how all shards' weights changed, in the place of `others`
  std::span<std::byte> returned;     //!< the own shard's part of it
};

namespace detail {

[[nodiscard]] inline masked_shards shards_of(step_plan const& plan) noexcept {
  return {&plan.layout, 0,          plan.messages.values(), plan.mask, plan.trained,
          plan.skipped, plan.prefix};
}

}  // namespace detail
}  // namespace scape
