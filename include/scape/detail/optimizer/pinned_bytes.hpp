// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The pinned memory that an optimizer's messages take on their way through the host.

#include <algorithm>
#include <cstddef>
#include <cstdint>

#include <scape/detail/arithmetic/mask_code.hpp>
#include <scape/detail/comm/sealed.hpp>
#include <scape/detail/optimizer/config.hpp>
#include <scape/detail/optimizer/same_start.hpp>
#include <scape/detail/optimizer/shape.hpp>
#include <scape/detail/primitives/damping_plan.hpp>
#include <scape/detail/primitives/transfer_buffers.hpp>

namespace scape::detail {

//! Returns the bytes in which a scheduled step's messages can all travel as early as they are
//! started: either its all-to-alls, or its all-gathers of weight updates, mask and bases.
template <communicator C>
[[nodiscard]] SCAPE_COLD std::size_t pinned_bytes(optimizer_shape const& shape,
                                                  step_config const& config) {
  auto const& o = config.options;
  auto const& all = shape.sharded();
  std::int64_t const ranks = all.shards();
  std::int64_t block = 0, selected = 0;
  for (auto const& l : shape.bucket_layouts()) {
    auto const most = config.most_scheduled(l);
    block += transfer_buffers::most_bytes(l, o.format, seal_bytes<C>, most).own;
    selected += most;
  }
  auto words = all.words_per_shard();
  if (selected < all.max_shard_size()) words = mask_code(all.max_shard_size(), selected).words();
  auto const mask = words * std::int64_t{sizeof(mask_word)};
  auto const bases =
      o.damping > 0 ? damping_plan(shape.matrices, all.shards()).header.message_bytes : 0;
  // A start_record is the longest small message. Its room also covers padding and checksums.
  auto const small = ranks * std::int64_t{sizeof(start_record)};
  return at(std::max(2 * (ranks - 1) * block, ranks * (block + mask) + bases) + small);
}

}  // namespace scape::detail
