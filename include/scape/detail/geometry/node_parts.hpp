// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Cuts the flat vector into one part for each rank of a node.

#include <algorithm>
#include <cstdint>
#include <vector>

#include <scape/layout.hpp>

namespace scape::detail {

//! Splits `size` elements into `count` aligned blocks of equal length, so that an all-gather can
//! work in place. By default, the leftover elements (the tail) are added to the last part.
struct node_parts {
  static constexpr std::int64_t alignment = 64;
  std::int64_t size;
  int count;
  std::int64_t block = size / count / alignment * alignment;

  //! Rounds the block length up, to a multiple of `multiple`, so that no elements are left over.
  //! The last parts may then be short or empty.
  [[nodiscard]] static node_parts covering(std::int64_t size, int count,
                                           std::int64_t multiple) noexcept {
    auto const unit = multiple * count;
    return {size, count, (size + unit - 1) / unit * multiple};
  }

  [[nodiscard]] std::int64_t tail() const noexcept {
    return std::max<std::int64_t>(size - count * block, 0);
  }
  [[nodiscard]] std::int64_t longest() const noexcept { return std::min(block + tail(), size); }
  //! Returns the length of the longest part, rounded up to the alignment.
  [[nodiscard]] std::int64_t row() const noexcept {
    return (longest() + alignment - 1) / alignment * alignment;
  }
  [[nodiscard]] index_range operator[](int part) const noexcept {
    return {std::min(part * block, size),
            part + 1 == count ? size : std::min((part + 1) * block, size)};
  }
};

//! An optimizer's local rank within its node, which selects the part of the model that it syncs.
//! Without hierarchical sync, there is a single part.
struct model_part {
  int index = 0;
  int count = 1;  //!< ranks per node

  bool operator==(model_part const&) const = default;
  //! Returns the number of this local rank's checkpoint file on `node`. Files are numbered node by
  //! node.
  [[nodiscard]] int file_of(int node) const noexcept { return node * count + index; }
};

//! Returns the spans of `whole` clipped to `range`, with offsets relative to the range. Spans
//! outside the range are kept with length 0, so the tensors keep their indices.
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
