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

//! Whether element i is trained, by the bits of its shard; null if nothing is frozen.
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

//! Consecutive shards of a layout under a mask. Every pointer starts at shard `first`, and passes
//! count elements and packed values from there. All but `counts` are in the context's memory.
struct masked_shards {
  scape::layout const* layout;
  int first;
  std::span<std::int64_t const> counts;  //!< set bits of each shard
  mask_word const* mask;
  mask_word const* trained = nullptr;    //!< bits of the elements that are not frozen; null: all
  bool const* skip = nullptr;            //!< passes write nothing if this points to true
  std::int64_t const* prefix = nullptr;  //!< CUDA: prefix sums over the blocks, from mask_index
  bool gathered = false;                 //!< a wrong count in a peer's shard is that peer's fault

  [[nodiscard]] int size() const noexcept { return static_cast<int>(counts.size()); }
  [[nodiscard]] std::int64_t words() const noexcept { return layout->words_per_shard(); }

  // In the following, s counts from `first`.
  [[nodiscard]] std::int64_t begin(int s) const noexcept {
    return layout->begin(first + s) - layout->begin(first);
  }
  [[nodiscard]] std::int64_t length(int s) const noexcept { return layout->shard_size(first + s); }
  [[nodiscard]] std::int64_t count(int s) const noexcept { return counts[at(s)]; }
  //! Set bits before shard s; linear in s.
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

//! Calls f(bits of the mask) for the runs of elements that are not frozen.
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

//! The functor of for_each_selected() that leaves unselected elements alone.
struct ignore_element {
  template <class... Arguments>
  SCAPE_HOST_DEVICE void operator()(Arguments...) const noexcept {}
};

inline void expect_one_shard_per_rank(caller who, layout const& layout) {
  expect_equal(who, "the layout's number of shards", layout.shards(), who.size,
               "a layout has one shard per rank");
}

//! For primitives that take learning rates by parameter group alone.
inline void expect_no_scales(caller who, layout const& layout) {
  expect(!layout.has_scales(), who,
         "a span has an lr_scale or decay_scale; give it a parameter group instead");
}

//! Returns `shard` if the layout has it.
inline int expect_shard(caller who, layout const& layout, int shard) {
  expect(shard >= 0 && shard < layout.shards(), who, [&] {
    return concat({"shard ", shard, " is not one of the layout's ", layout.shards()});
  });
  return shard;
}

//! Returns `format` if it is one of the enumerators.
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

//! All shards of the layout, after the checks that do not read the mask.
[[nodiscard]] inline masked_shards all_shards(caller who, layout const& layout,
                                              send_plan const& plan,
                                              std::span<mask_word const> mask) {
  expect_plan(who, layout, plan);
  expect_global_mask(who, layout, mask);
  return {&layout, 0, plan.counts, mask.data()};
}

//! Checks the bits of `shards` and indexes them, in the context's scratch memory.
template <class Context>
[[nodiscard]] masked_shards indexed(caller who, Context const& ctx, masked_shards shards) {
  scratch_lease::expect_free(who, ctx.scratch);
  arena scratch(ctx.scratch, who);
  mask_index<Context>::check(who, ctx, shards, scratch);
  if (shards.prefix == nullptr) mask_index<Context>::build(who, ctx, shards, scratch);
  return shards;
}

}  // namespace scape::detail
