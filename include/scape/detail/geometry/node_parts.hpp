// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Cuts the flat vector into one part for each rank of a node.

#include <algorithm>
#include <cstdint>
#include <vector>

#include <scape/layout.hpp>

namespace scape::detail {

//! Equal aligned blocks, which an all-gather moves in place. By default the last part also has the
//! tail that they leave.
struct node_parts {
  static constexpr std::int64_t alignment = 64;
  std::int64_t size;
  int count;
  std::int64_t block = size / count / alignment * alignment;

  //! Cuts into blocks that leave no tail, so the last parts may be short or empty.
  [[nodiscard]] static node_parts covering(std::int64_t size, int count,
                                           std::int64_t multiple) noexcept {
    auto const unit = multiple * count;
    return {size, count, (size + unit - 1) / unit * multiple};
  }

  [[nodiscard]] std::int64_t tail() const noexcept {
    return std::max<std::int64_t>(size - count * block, 0);
  }
  [[nodiscard]] std::int64_t longest() const noexcept { return std::min(block + tail(), size); }
  //! The longest part, padded to the alignment.
  [[nodiscard]] std::int64_t row() const noexcept {
    return (longest() + alignment - 1) / alignment * alignment;
  }
  [[nodiscard]] index_range operator[](int part) const noexcept {
    return {std::min(part * block, size),
            part + 1 == count ? size : std::min((part + 1) * block, size)};
  }
};

//! Which of its node's ranks an optimizer runs on. Without a hierarchy there is one.
struct model_part {
  int index = 0;
  int count = 1;  //!< ranks per node

  bool operator==(model_part const&) const = default;
  //! A checkpoint's files are numbered node by node.
  [[nodiscard]] int file_of(int node) const noexcept { return node * count + index; }
};

//! The spans of a range's own layout. Those outside it stay, with length 0.
[[nodiscard]] inline std::vector<parameter_span> spans_within(layout const& whole,
                                                              index_range range) {
  auto const within = [&](std::int64_t i) {
    return std::clamp(i, range.begin, range.end) - range.begin;
  };
  std::vector<parameter_span> spans(whole.spans().begin(), whole.spans().end());
  for (auto& span : spans) {
    span.length = within(span.offset + span.length) - within(span.offset);
    span.offset = within(span.offset);
  }
  return spans;
}

}  // namespace scape::detail
