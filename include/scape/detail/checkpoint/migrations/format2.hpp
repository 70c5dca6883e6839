// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Turns an optimizer state of format 2, which release 0.2a wrote, into today's header and
//! sections.
//!
//! Little-endian, 64-bit numbers except for the version: "scapeopt", the version (32 bits); layout
//! fingerprint, model fingerprint, hash of the rule's name, rank, number of ranks P, lag, steps,
//! skipped steps; the P + 1 shard boundaries; the number of sections; each section's size in bytes
//! and content; a checksum of the whole. Tensors and sections have no names, and beta1 is not
//! stored. The file of a dense optimizer holds only moments.

#include <algorithm>
#include <array>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <istream>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include <scape/detail/arithmetic/mask_ranges.hpp>
#include <scape/detail/checkpoint/format.hpp>
#include <scape/detail/checkpoint/migrations/fnv_records.hpp>
#include <scape/detail/geometry/buckets.hpp>
#include <scape/error.hpp>
#include <scape/layout.hpp>

namespace scape::detail::migrations {

//! A state whose header has no checksum of its own, so it must be read to the end.
template <class Loader>
class nameless_state {
 public:
  //! Returns nothing unless `version` is 2. `in` must be behind the version. It and the loader must
  //! outlive the result.
  [[nodiscard]] static std::optional<nameless_state> open(Loader& loader, std::istream& in,
                                                          std::uint32_t version) {
    if (version != 2) return std::nullopt;
    return nameless_state(loader, reader_after(loader.who(), in, checkpoint_magic, version));
  }

  //! Throws if the update rule, the model or the number of ranks is not the loader's. What the file
  //! lacks is taken from the loader.
  stored_header read_header(int ranks) {
    auto const& expected = loader_->header();
    auto const& model = loader_->model();
    auto const [shards, spans, rule] = from_.value(std::array<std::uint64_t, 3>{});
    auto const [rank, size, lag, step, skipped] = from_.value(std::array<std::int64_t, 5>{});
    from_.expect_same("the number of ranks", size, std::int64_t{ranks});
    dense_ = rule == (name_hash("dense") ^ name_hash(expected.rule));
    if (!dense_ && rule != name_hash(expected.rule))
      from_.fail("the update rule in the format 2 file is not " + expected.rule);
    // Either fingerprint may match: release 0.2a checked the layout's when it loaded a single file,
    // and the model's when it resharded.
    if (shards != layout_fingerprint(model) && spans != model_fingerprint(model)) {
      from_.fail(
          "the model's fingerprint does not match; a format 2 file needs tensors with the lengths, "
          "order, policies and own densities that it was saved with");
    }
    // A dense state has no masks in flight, so it fits any lag.
    if (dense_) from_.expect_same("the lag of a dense optimizer", lag, std::int64_t{0});
    stored_header header{.rank = rank,
                         .lag = dense_ ? expected.lag : lag,
                         .step = step,
                         .skipped = skipped,
                         .beta1 = expected.beta1,
                         .ranks = size,
                         .rule = expected.rule,
                         .migration = dense_ ? 2 : 1};
    for (std::int64_t p = 0; p <= size; ++p) header.boundaries.push_back(from_.number());
    for (auto const& tensor : model.spans()) {
      header.names.push_back(tensor.name);
      header.lengths.push_back(tensor.length);
    }
    return header;
  }

  //! Gives the sections of old rank `source` to the loader, which must have accepted the `header`.
  //! read_section(reader, name) reads the size and content of one that needs no conversion.
  template <class ReadSection>
  void read_sections(int source, stored_header const& header, ReadSection const& read_section) {
    auto const& part = loader_->old_part(source);
    auto const shard = at(length_of(part.owned(static_cast<int>(header.rank))));
    auto const block = part.words_per_rank();
    std::vector<mask_word> stored;
    for (auto const name : read_section_names()) {
      if (name == masks_section) {
        stored = read_masks(at(mask_slots(header.lag) * header.ranks * block));
      } else if (name == master_section && header.step == 0) {  // The first step initialized them.
        auto const bytes = std::uint64_t{shard * sizeof(float)};
        from_.expect_same("the size of the master weights", from_.value(std::uint64_t{}), bytes);
        from_.skip(bytes);
      } else {
        read_section(from_, name);
      }
    }
    from_.hash();
    if (dense_) {  // A section that gets no data is loaded as zeros.
      static_cast<void>(loader_->open(source, residual_section, at(part.size()) * sizeof(float)));
      static_cast<void>(loader_->open(source, "age", shard * sizeof(std::uint16_t)));
    }
    auto const masks = convert_masks(header, at(block), stored);
    auto const bytes = std::as_bytes(std::span(masks));
    auto const array = loader_->open(source, masks_section, bytes.size());
    if (array && !masks.empty()) loader_->take(*array, {}, bytes);
  }

 private:
  nameless_state(Loader& loader, fnv_reader const& from) : loader_(&loader), from_(from) {}

  [[nodiscard]] static std::uint64_t name_hash(std::string_view name) noexcept {
    fnv1a hash;
    hash.add(std::as_bytes(std::span(name)));
    return hash.value();
  }
  [[nodiscard]] static std::uint64_t model_fingerprint(layout const& model) noexcept {
    fnv1a hash;
    hash.add(static_cast<std::uint64_t>(model.size()));
    for (auto const& span : model.spans()) {
      hash.add(static_cast<std::uint64_t>(span.length));
      hash.add(static_cast<std::uint64_t>(span.policy));
      hash.add(std::bit_cast<std::uint64_t>(span.density.value_or(-1.0)));
    }
    return hash.value();
  }
  //! Hashes the shard boundaries and the top-k selection groups.
  [[nodiscard]] static std::uint64_t layout_fingerprint(layout const& model) noexcept {
    fnv1a hash;
    hash.add(static_cast<std::uint64_t>(model.size()));
    hash.add(std::as_bytes(model.boundaries()));
    for (int p = 0; p < model.shards(); ++p) {
      for (auto const& group : model.groups(p)) {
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

  //! Reads the number of sections, and returns their names in file order.
  std::vector<std::string_view> read_section_names() {
    std::vector<std::string_view> names = {"first moment"};
    if (loader_->has(second_moment_section)) names.emplace_back(second_moment_section);
    if (!dense_) {  // With insert(), GCC 12 for Arm gives a false -Warray-bounds warning.
      names.emplace_back(residual_section);
      names.emplace_back("age");
      names.emplace_back(masks_section);
    }
    auto const count = from_.number();
    // Only the CUDA backend wrote master weights, and only for a nonempty shard.
    if (!dense_ && count == std::ssize(names) + 1) names.push_back(master_section);
    from_.expect_same("the number of sections", count, std::int64_t{std::ssize(names)});
    return names;
  }

  //! The number of global masks in a file: those in flight, and the last one used.
  [[nodiscard]] static std::int64_t mask_slots(std::int64_t lag) noexcept {
    return std::max<std::int64_t>(lag, 1) + 1;
  }
  std::vector<mask_word> read_masks(std::size_t words) {
    from_.expect_same("the size of the masks", from_.value(std::uint64_t{}),
                      std::uint64_t{words * sizeof(mask_word)});
    // The buffer grows as data arrives, because the size that a file states may be corrupt.
    std::vector<mask_word> stored;
    while (stored.size() < words) {
      auto const next = std::min(words - stored.size(), piece_length<mask_word>);
      stored.resize(stored.size() + next);
      from_.read(std::as_writable_bytes(std::span(stored).last(next)));
    }
    return stored;
  }
  //! Converts the file's ring buffer of masks to today's. The former is indexed by steps taken; the
  //! latter also counts skipped steps, and has one slot fewer. A step for which the file has no
  //! mask gets a mask of all ones. `block` is the number of words per shard.
  [[nodiscard]] static std::vector<mask_word> convert_masks(stored_header const& file,
                                                            std::size_t block,
                                                            std::span<mask_word const> stored) {
    auto const ranks = file.boundaries.size() - 1, words = ranks * block;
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
      for (std::size_t p = 0; p < ranks; ++p)
        set_range(mask.subspan(p * block, block), {0, file.boundaries[p + 1] - file.boundaries[p]});
    }
    return ring;
  }

  Loader* loader_;
  fnv_reader from_;
  bool dense_ = false;
};

}  // namespace scape::detail::migrations
