// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Reads checkpoint format 2, which release 0.2a wrote. scape no longer writes this format.
//!
//! Little-endian, 64-bit numbers except for the version: "scapeopt", the version (32 bits); layout
//! fingerprint, model fingerprint, hash of the rule's name, rank, number of ranks P, lag, steps,
//! skipped steps; the P + 1 shard boundaries; the number of sections; each section's size in bytes
//! and content; a checksum of the whole. Sections have no names, and beta1 is not stored.

#include <algorithm>
#include <array>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <istream>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include <scape/config.hpp>
#include <scape/detail/base/fnv1a.hpp>
#include <scape/detail/checkpoint/format.hpp>
#include <scape/detail/checkpoint/hashing_stream.hpp>
#include <scape/detail/mask/mask_ranges.hpp>
#include <scape/error.hpp>
#include <scape/layout.hpp>

namespace scape::detail::format2 {

inline constexpr std::uint32_t version = nameless_checkpoint_version;

//! Format 2's checksum pads each read to a multiple of 8 bytes, so a field that is read in pieces
//! must be split at multiples of 8 bytes.
using reader = basic_hashing_reader<fnv1a>;

[[nodiscard]] inline std::uint64_t name_hash(std::string_view name) noexcept {
  fnv1a hash;
  hash.add(std::as_bytes(std::span(name)));
  return hash.value();
}

//! Hashes the shard boundaries and top-k selection groups exactly as release 0.2a did.
[[nodiscard]] inline std::uint64_t layout_fingerprint(layout const& layout) noexcept {
  fnv1a hash;
  hash.add(static_cast<std::uint64_t>(layout.size()));
  hash.add(std::as_bytes(layout.boundaries()));
  for (int p = 0; p < layout.shards(); ++p) {
    for (auto const& group : layout.groups(p)) {
      hash.add(static_cast<std::uint64_t>(group.policy));
      hash.add(std::bit_cast<std::uint64_t>(group.density.value_or(-1.0)));
      for (auto const& range : group.ranges) {
        hash.add(static_cast<std::uint64_t>(range.begin));
        hash.add(static_cast<std::uint64_t>(range.end));
      }
    }
  }
  return hash.value();
}

//! A reader for a stream whose magic and version have been consumed.
[[nodiscard]] inline reader reader_after_version(caller who, std::istream& in) {
  fnv1a hash;
  hash.add(std::as_bytes(std::span(checkpoint_magic)));
  hash.add(std::uint64_t{version});
  return {who, in, hash};
}

//! Reads the header that follows the magic and the version. Throws if the update rule, the model or
//! the number of ranks is not the expected one.
template <class Reader>
stored_header read_header(Reader& from, checkpoint_header const& expected, layout const& layout,
                          int ranks) {
  auto const [shards, model, rule] = from.value(std::array<std::uint64_t, 3>{});
  auto const [rank, size, lag, step, skipped] = from.value(std::array<std::int64_t, 5>{});
  from.expect_same("the number of ranks", size, std::int64_t{ranks});
  bool const dense = rule == (name_hash("dense") ^ name_hash(expected.rule));
  if (!dense && rule != name_hash(expected.rule)) {
    from.fail("the update rule in the format 2 file is not " + expected.rule);
  }
  // Either fingerprint may match: release 0.2a checked the layout's when it loaded a single file,
  // and the model's when it resharded.
  if (shards != layout_fingerprint(layout) && model != model_hash(layout.size(), layout.spans())) {
    from.fail(
        "the model's fingerprint does not match; a format 2 file needs tensors with the lengths, "
        "order, policies and own densities that it was saved with");
  }
  // A dense state has no masks in flight, so it fits any lag.
  if (dense) from.expect_same("the lag of a dense optimizer", lag, std::int64_t{0});
  stored_header result{version,        rank, dense ? expected.lag : lag, step, skipped, {},
                       expected.beta1, size};
  result.dense = dense;
  for (std::int64_t p = 0; p <= size; ++p) result.boundaries.push_back(from.number());
  return result;
}

//! Reads the number of sections. Format 2 stores no section names, so this returns the names that
//! format 6 gives the same sections, in file order.
template <class Reader>
std::vector<std::string_view> read_section_names(Reader& from, bool dense, bool second_moment) {
  std::vector<std::string_view> names = {"first moment"};
  if (second_moment) names.emplace_back("second moment");
  if (!dense) {  // With insert(), GCC 12 for Arm gives a false -Warray-bounds warning.
    names.emplace_back(residual_section);
    names.emplace_back("age");
    names.emplace_back(masks_section);
  }
  auto const count = from.number();
  // Only the CUDA backend wrote master weights, and only for a nonempty shard.
  if (!dense && count == std::ssize(names) + 1) names.push_back(master_section);
  from.expect_same("the number of sections", count, std::int64_t{std::ssize(names)});
  return names;
}

//! Number of global masks in a sparse optimizer's file: those in flight, and the last one used.
[[nodiscard]] constexpr std::int64_t mask_slots(std::int64_t lag) noexcept {
  return std::max<std::int64_t>(lag, 1) + 1;
}

//! Converts format 2's ring buffer of masks to format 6's. The former is indexed by steps taken;
//! the latter also counts skipped steps, and has one slot fewer. A step for which the file has no
//! mask gets a mask of all ones. `stored` is empty for a dense optimizer. `file` must have been
//! validated.
template <class = void>
[[nodiscard]] std::vector<mask_word> convert_masks(stored_header const& file,
                                                   std::int64_t words_per_shard,
                                                   std::span<mask_word const> stored) {
  auto const at = [](std::int64_t i) { return static_cast<std::size_t>(i); };
  auto const ranks = file.boundaries.size() - 1, block = at(words_per_shard);
  auto const words = ranks * block;
  std::vector<mask_word> ring(at(mask_slots(file.lag) - 1) * words);
  for (auto step = file.step; step < file.step + file.lag; ++step) {
    auto const call = step + file.skipped;
    if (call < file.lag) continue;  // the optimizer makes the masks of its first calls itself
    auto const mask = std::span(ring).subspan(at(call % file.lag) * words, words);
    if (step >= file.lag && !stored.empty()) {
      std::ranges::copy(stored.subspan(at(step % mask_slots(file.lag)) * words, words),
                        mask.begin());
      continue;
    }
    for (std::size_t p = 0; p < ranks; ++p) {
      set_range(mask.subspan(p * block, block), {0, file.boundaries[p + 1] - file.boundaries[p]});
    }
  }
  return ring;
}

}  // namespace scape::detail::format2
