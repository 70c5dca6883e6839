// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The part of a vector and of its mask that a pass runs over, and the checks of their shapes.

#include <cstddef>
#include <cstdint>
#include <numeric>
#include <span>

#include <scape/config.hpp>
#include <scape/detail/base/backend.hpp>
#include <scape/detail/base/scratch_lease.hpp>
#include <scape/error.hpp>
#include <scape/layout.hpp>
#include <scape/wire.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

//! Returns whether element i of a shard is not frozen. `trained` has one bit per element, or is
//! null if nothing is frozen.
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE bool is_trained(mask_word const* trained,
                                                      std::int64_t i) noexcept {
  return trained == nullptr || (trained[i / mask_word_bits] >> (i % mask_word_bits) & 1) != 0;
}

//! CUDA scans a shard's mask in at most this many segments: see cuda/mask_scan.cuh.
inline constexpr int scan_segments = 32;
//! Entries of masked_shards::prefix per shard.
SCAPE_HOST_DEVICE constexpr std::int64_t prefix_entries(std::int64_t windows) noexcept {
  return scan_segments + windows + 1;
}

//! A range of consecutive shards of a layout, together with their mask. Every pointer refers to the
//! start of shard `first`, and passes index elements and packed values from there. `mask`,
//! `trained`, `skip` and `prefix` point into the context's memory, while `counts` is on the host.
struct masked_shards {
  scape::layout const* layout;
  int first;
  std::span<std::int64_t const> counts;  //!< the number of selected elements in each shard
  mask_word const* mask;
  //! A bit for each element that is not frozen; null if nothing is frozen.
  mask_word const* trained = nullptr;
  bool const* skip = nullptr;  //!< passes write nothing if this points to true
  //! On CUDA, the prefix sums of selected elements per quantization block, which mask_index
  //! computes.
  std::int64_t const* prefix = nullptr;
  //! Whether the mask was all-gathered, so that a wrong bit count in a peer's shard is blamed on
  //! that peer.
  bool gathered = false;

  [[nodiscard]] int size() const noexcept { return static_cast<int>(counts.size()); }
  [[nodiscard]] std::int64_t words() const noexcept { return layout->words_per_shard(); }

  // In the functions below, the shard index s is relative to `first`.
  [[nodiscard]] std::int64_t begin(int s) const noexcept {
    return layout->begin(first + s) - layout->begin(first);
  }
  [[nodiscard]] std::int64_t length(int s) const noexcept { return layout->shard_size(first + s); }
  [[nodiscard]] std::int64_t count(int s) const noexcept { return counts[at(s)]; }
  //! Returns the number of selected elements in the shards before s. Takes O(s) time.
  [[nodiscard]] std::int64_t packed_begin(int s) const noexcept {
    return std::accumulate(counts.begin(), counts.begin() + s, std::int64_t{0});
  }
  [[nodiscard]] mask_word const* block(int s) const noexcept { return mask + s * words(); }
  [[nodiscard]] mask_word const* trained_block(int s) const noexcept {
    return trained == nullptr ? nullptr : trained + s * words();
  }
  [[nodiscard]] masked_shards only(int s, int shards = 1) const noexcept {
    auto const windows = window_count(layout->max_shard_size());
    auto const* const sums = prefix == nullptr ? nullptr : prefix + s * prefix_entries(windows);
    auto const some = counts.subspan(at(s), at(shards));
    return {layout, first + s, some, block(s), trained_block(s), skip, sums};
  }
  [[nodiscard]] masked_shards unless(bool const* flag) const noexcept {
    auto result = *this;
    result.skip = flag;
    return result;
  }
};

//! Calls f(range) for each run of elements that are not frozen. The range is given as bit positions
//! in the mask.
template <class F>
void for_each_trained_range(masked_shards const& shards, F const& f) {
  for (int s = 0; s < shards.size(); ++s) {
    auto const base = s * shards.words() * mask_word_bits;
    for (auto const& part : shards.layout->group_ranges(shards.first + s)) {
      if (!part.frozen) f(index_range{base + part.range.begin, base + part.range.end});
    }
  }
}

SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE bool is_skipped(bool const* skip) noexcept {
  return skip != nullptr && *skip;
}

//! A per-element callback that does nothing.
struct ignore_element {
  template <class... Arguments>
  SCAPE_HOST_DEVICE void operator()(Arguments...) const noexcept {}
};

//! Throws argument_error if a span has its own lr_scale or decay_scale. The primitives that call
//! this support only one learning rate and weight decay per parameter group.
inline void expect_no_scales(caller who, layout const& layout) {
  expect(!layout.has_scales(), who,
         "a span has an lr_scale or decay_scale; give it a parameter group instead");
}

//! Returns `shard`, or throws argument_error if the layout has no such shard.
inline int expect_shard(caller who, layout const& layout, int shard) {
  expect(shard >= 0 && shard < layout.shards(), who, [&] {
    return concat({"shard ", shard, " is not one of the layout's ", layout.shards()});
  });
  return shard;
}

//! Returns `format`, or throws argument_error if it is not a valid wire format.
inline wire expect_wire(caller who, wire format) {
  expect(static_cast<std::size_t>(format) < wire_names.size() && !wire_name(format).empty(), who,
         [&] {
           return concat(
               {"the wire format is ", static_cast<int>(format), ", expected ", wire_list()});
         });
  return format;
}

//! Checks that the plan has a possible count for every shard.
SCAPE_NOINLINE inline void expect_plan(caller who, layout const& layout, send_plan const& plan) {
  expect_equal(who, "the plan's number of counts", std::ssize(plan.counts), layout.shards(),
               "make the plan with layout::plan or plan_from_mask");
  for (int p = 0; p < layout.shards(); ++p) {
    auto const count = plan.counts[at(p)];
    expect(count >= 0 && count <= layout.shard_size(p), who, [&] {
      return concat({"shard ", p, " has ", layout.shard_size(p),
                     " elements; the plan has a count of ", count});
    });
  }
}

inline void expect_global_mask(caller who, layout const& layout, std::span<mask_word const> mask) {
  expect_equal(who, "the mask's number of words", std::ssize(mask), layout.mask_words(),
               "see layout::mask_words");
}

//! Returns a masked_shards for the whole layout. Validates the plan and the mask's length, but does
//! not read the mask's bits.
[[nodiscard]] inline masked_shards all_shards(caller who, layout const& layout,
                                              send_plan const& plan,
                                              std::span<mask_word const> mask) {
  expect_plan(who, layout, plan);
  expect_global_mask(who, layout, mask);
  return {&layout, 0, plan.counts, mask.data()};
}

//! Validates the mask of `shards`, and returns them with the index that the passes need. The index
//! is built in the context's scratch memory.
template <class Context>
[[nodiscard]] masked_shards indexed(caller who, Context const& ctx, masked_shards shards) {
  scratch_lease::expect_free(who, ctx.scratch);
  arena scratch(ctx.scratch, who);
  mask_index<Context>::check(who, ctx, shards, scratch);
  if (shards.prefix == nullptr) mask_index<Context>::build(who, ctx, shards, scratch);
  return shards;
}

}  // namespace scape::detail
