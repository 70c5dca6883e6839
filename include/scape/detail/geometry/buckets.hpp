// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Which elements of the model an optimizer works on, and which rank owns them.
//!
//! The model is split into buckets. With hierarchical sync, each bucket is split into one part per
//! rank of a node, and an optimizer's vector is the concatenation of its rank's parts. Each
//! bucket's range of that vector is then sharded over the optimizer's ranks. Without
//! options.buckets there is one bucket.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <utility>
#include <vector>

#include <scape/config.hpp>
#include <scape/detail/geometry/node_parts.hpp>
#include <scape/layout.hpp>

namespace scape::detail {

//! Ascending ranges (runs) of the model's elements that some array stores back to back.
using run_list = std::vector<index_range>;

//! Buckets and their shards begin at multiples of this many elements, which fill 16 bytes of a
//! mask.
inline constexpr std::int64_t bucket_alignment = 128;

//! Splits n elements into at least one and at most `buckets` aligned ranges of nearly equal length.
[[nodiscard]] inline run_list cut_buckets(std::int64_t n, int parts, int buckets) {
  auto const unit = bucket_alignment * parts, units = n / unit;
  auto const count = std::max<std::int64_t>(std::min<std::int64_t>(buckets, units), 1);
  auto const begin = [&](std::int64_t b) {
    return b == count ? n : (units / count * b + units % count * b / count) * unit;
  };
  run_list ranges;
  for (std::int64_t b = 0; b < count; ++b) ranges.push_back({begin(b), begin(b + 1)});
  return ranges;
}

//! Returns, for each bucket, the range of the model that the node's rank `part` syncs.
[[nodiscard]] inline run_list part_runs(std::int64_t n, model_part part, int buckets) {
  auto runs = cut_buckets(n, part.count, buckets);
  for (auto& run : runs) {
    auto const own = node_parts{run.size(), part.count}[part.index];
    run = {run.begin + own.begin, run.begin + own.end};
  }
  return runs;
}

[[nodiscard]] inline std::int64_t length_of(std::span<index_range const> runs) noexcept {
  std::int64_t length = 0;
  for (auto const& run : runs) length += run.size();
  return length;
}

//! Calls f(offset in a's array, offset in b's, count) for the elements that both lists have.
template <class F>
void for_each_overlap(std::span<index_range const> a, std::span<index_range const> b, F const& f) {
  std::int64_t in_a = 0, in_b = 0;
  while (!a.empty() && !b.empty()) {
    auto const first = std::max(a[0].begin, b[0].begin), last = std::min(a[0].end, b[0].end);
    if (first < last) f(in_a + first - a[0].begin, in_b + first - b[0].begin, last - first);
    auto& done = a[0].end <= b[0].end ? a : b;
    (&done == &a ? in_a : in_b) += done[0].size();
    done = done.subspan(1);
  }
}
[[nodiscard]] inline std::int64_t overlap_of(std::span<index_range const> a,
                                             std::span<index_range const> b) {
  std::int64_t total = 0;
  for_each_overlap(a, b, [&](std::int64_t, std::int64_t, std::int64_t n) { total += n; });
  return total;
}

//! Returns, for each tensor of the model, how many of its elements lie within `runs`.
[[nodiscard]] inline std::vector<std::int64_t> lengths_within(layout const& model,
                                                              std::span<index_range const> runs) {
  std::vector<std::int64_t> lengths;
  for (auto const& span : model.spans()) {
    index_range const tensor{span.offset, span.offset + span.length};
    lengths.push_back(overlap_of({&tensor, 1}, runs));
  }
  return lengths;
}

//! Returns the layout of the elements that one local rank syncs in a hierarchy. It has one shard
//! per node, with boundaries that balance the message sizes at `density`. The layouts of all local
//! ranks have the same parameter groups and tensor names.
[[nodiscard]] inline layout part_layout(layout const& model, model_part part, int buckets,
                                        double density) {
  std::vector<parameter_span> spans(model.spans().begin(), model.spans().end());
  auto const lengths = lengths_within(model, part_runs(model.size(), part, buckets));
  std::int64_t n = 0;
  for (std::size_t t = 0; t < spans.size(); ++t) {
    spans[t].offset = n;
    n += spans[t].length = lengths[t];
  }
  return {n,
          model.shards() / part.count,
          std::move(spans),
          {.scope = model.scope(), .balance = density, .block_length = model.block_length()}};
}

struct geometry {
  model_part part;
  int ranks = 1;
  run_list runs;  //!< the range of the model that this optimizer covers in each bucket
  //! The offset in the optimizer's vector of every shard, bucket by bucket, followed by the
  //! vector's length.
  std::vector<std::int64_t> boundaries;

  bool operator==(geometry const&) const = default;

  [[nodiscard]] std::int64_t size() const noexcept { return boundaries.back(); }
  //! Returns whether the boundaries split each run into one shard per rank. They may come from a
  //! checkpoint file, so they cannot be trusted.
  [[nodiscard]] bool is_consistent() const noexcept {
    auto const shards = static_cast<std::size_t>(ranks);
    if (boundaries.size() != runs.size() * shards + 1 ||
        !std::is_sorted(boundaries.begin(), boundaries.end()))
      return false;
    for (std::size_t b = 0; b <= runs.size(); ++b) {
      if (boundaries[b * shards] != length_of(std::span(runs).first(b))) return false;
    }
    return true;
  }
  //! Returns the ranges of the model that `rank` owns, one per bucket. The rank's sharded state and
  //! its block of a mask cover these elements.
  [[nodiscard]] run_list owned(int rank) const {
    run_list result;
    auto const* shards = boundaries.data();
    for (auto const& run : runs) {
      auto const shift = run.begin - shards[0];
      result.push_back({shards[rank] + shift, shards[rank + 1] + shift});
      shards += ranks;
    }
    return result;
  }
  //! Returns the words of each rank's block of a mask, sized for the rank that owns the most
  //! elements.
  [[nodiscard]] std::int64_t words_per_rank() const {
    std::int64_t longest = 0;
    for (int p = 0; p < ranks; ++p) longest = std::max(longest, length_of(owned(p)));
    return mask_words(longest);
  }
};

//! Internal constructor arguments that say where an optimizer's vector lies in the whole model and
//! how it is sharded.
struct state_placement {
  //! In a hierarchy, the whole model's layout, which must outlive the optimizer.
  layout const* model = nullptr;
  model_part part = {};
  //! Fixed shard boundaries, in the format of geometry::boundaries. If this is empty, the optimizer
  //! chooses boundaries that balance the message sizes.
  std::vector<std::int64_t> boundaries = {};
  //! If the spans are slices of a framework's tensors, this has each slice's offset in its tensor.
  std::vector<std::int64_t> slice_begins = {};
  //! Whether a framework chooses the densities, because they must suit several optimizers.
  bool is_given_densities = false;
  //! Whether the storage is all zeros. The optimizer then leaves its arrays untouched, so those
  //! that are never used take no physical memory.
  bool is_zeroed = false;
};

//! Returns one layout per bucket, for the elements of that bucket that `given.part` syncs.
[[nodiscard]] SCAPE_COLD inline std::vector<layout> bucket_layouts(layout const& model,
                                                                   state_placement const& given,
                                                                   int buckets, double density) {
  auto const ranks = model.shards() / given.part.count;
  geometry const fixed{given.part, ranks, part_runs(model.size(), given.part, buckets),
                       given.boundaries};
  expect(fixed.boundaries.empty() || fixed.is_consistent(), "sparse_optimizer",
         "the boundaries do not cut each bucket into a shard per rank");
  std::vector<layout> layouts;
  for (auto const& run : fixed.runs) {
    auto spans = spans_within(model, run);
    std::erase_if(spans, [](parameter_span const& span) { return span.length == 0; });
    layout_options options{.alignment = bucket_alignment,
                           .scope = model.scope(),
                           .block_length = model.block_length()};
    if (fixed.boundaries.empty()) {
      options.balance = density;
    } else {
      auto const first = fixed.boundaries.begin() + std::ssize(layouts) * ranks;
      for (int p = 0; p <= ranks; ++p) options.boundaries.push_back(first[p] - first[0]);
      auto const ends_word = [&](std::int64_t b) {
        return b % mask_word_bits == 0 || b == run.size();
      };
      expect(std::all_of(options.boundaries.begin(), options.boundaries.end(), ends_word),
             "sparse_optimizer", "a bucket's shards must begin at multiples of 64");
    }
    layouts.emplace_back(run.size(), ranks, std::move(spans), options);
  }
  return layouts;
}

[[nodiscard]] SCAPE_COLD inline geometry geometry_of(layout const& model, model_part part,
                                                     std::span<layout const> buckets) {
  geometry result{part,
                  buckets[0].shards(),
                  part_runs(model.size(), part, static_cast<int>(buckets.size())),
                  {0}};
  for (auto const& bucket : buckets) {
    auto const begin = result.size();
    for (auto const end : bucket.boundaries().subspan(1)) result.boundaries.push_back(begin + end);
  }
  return result;
}

//! Returns a layout whose shard p is the concatenation of shard p of every bucket. It is used to
//! size the sharded state and the all-gathered masks, so its spans record only which elements are
//! frozen.
[[nodiscard]] SCAPE_COLD inline layout owners_layout(std::span<layout const> buckets) {
  std::vector<parameter_span> spans;
  layout_options options{.boundaries = {0}, .block_length = buckets[0].block_length()};
  std::int64_t n = 0;
  for (int p = 0; p < buckets[0].shards(); ++p) {
    for (auto const& bucket : buckets) {
      for (auto const& piece : bucket.group_ranges(p)) {
        auto const policy = piece.frozen ? span_policy::frozen : span_policy::sparse;
        if (spans.empty() || spans.back().policy != policy)
          spans.push_back({.offset = n, .policy = policy});
        spans.back().length += piece.range.size();
        n += piece.range.size();
      }
    }
    options.boundaries.push_back(n);
  }
  return {n, buckets[0].shards(), std::move(spans), options};
}

}  // namespace scape::detail
