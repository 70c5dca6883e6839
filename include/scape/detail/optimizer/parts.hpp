// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Cuts the flat vector into one part for each rank of a node.

#include <algorithm>
#include <cstdint>
#include <utility>
#include <vector>

#include <scape/layout.hpp>

namespace scape::detail {

//! Equal aligned blocks, which an all-gather moves in place. The last part also has the tail.
struct node_parts {
  static constexpr std::int64_t alignment = 64;
  std::int64_t size;
  int count;

  [[nodiscard]] std::int64_t block() const noexcept { return size / count / alignment * alignment; }
  [[nodiscard]] std::int64_t tail() const noexcept { return size - count * block(); }
  [[nodiscard]] std::int64_t longest() const noexcept { return block() + tail(); }
  [[nodiscard]] index_range operator[](int part) const noexcept {
    return {part * block(), part + 1 == count ? size : (part + 1) * block()};
  }
};

//! One part, with a shard for each node, balanced at `density`. Spans outside the part stay, with
//! length 0, so that all parts have the same parameter groups and tensor names.
[[nodiscard]] inline layout part_layout(layout const& whole, int parts, int part, double density) {
  auto const range = node_parts{whole.size(), parts}[part];
  auto const within = [&](std::int64_t i) {
    return std::clamp(i, range.begin, range.end) - range.begin;
  };
  std::vector<parameter_span> spans(whole.spans().begin(), whole.spans().end());
  for (auto& span : spans) {
    span.length = within(span.offset + span.length) - within(span.offset);
    span.offset = within(span.offset);
  }
  return {range.size(),
          whole.shards() / parts,
          std::move(spans),
          {.scope = whole.scope(), .balance = density, .block_length = whole.block_length()}};
}

}  // namespace scape::detail
