// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Assembles one rank's optimizer state from files of any released format, and reshards it.

#include <algorithm>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <istream>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include <scape/config.hpp>
#include <scape/detail/base/xxh64.hpp>
#include <scape/detail/checkpoint/format.hpp>
#include <scape/detail/checkpoint/format2.hpp>
#include <scape/detail/checkpoint/hashing_stream.hpp>
#include <scape/detail/mask/mask_ranges.hpp>
#include <scape/error.hpp>
#include <scape/layout.hpp>

namespace scape::detail {

//! Collects one rank's state from files of the same model, saved by any number of ranks with shards
//! anywhere. The state stays as it is until commit(). Of the summed parts, rank r takes those of
//! the old ranks r, r + P, r + 2P, ...
class checkpoint_loader {
 public:
  //! `sections` are what commit() replaces. `expected` says nothing of the steps.
  checkpoint_loader(caller who, checkpoint_header expected, layout const& layout,
                    std::vector<checkpoint_section> sections)
      : who_(who), header_(std::move(expected)), to_(&layout), sections_(std::move(sections)) {
    for (auto const& section : sections_) staged_.emplace_back(section.bytes.size());
    read_.resize(sections_.size());
    header_.whole_master_weights = false;  // the files decide
  }

  //! Whether this rank needs the file of old rank `p` of `ranks`, which had these elements.
  [[nodiscard]] bool needs(int p, int ranks, index_range elements) const noexcept {
    return takes_sums_of(p) || who_.rank % ranks == p || own_part(elements).size() > 0;
  }

  //! Reads and checks the file of old rank `p` of `ranks`, each of them once.
  void add(std::istream& in, int p, int ranks) {
    hashing_reader from(who_, in);
    from.expect_magic(checkpoint_magic, "a saved optimizer state");
    auto const version = from.value(std::uint32_t{});
    if (version == checkpoint_version) {
      read_current_format(from, p, ranks);
    } else if (version == format2::version) {
      read_format2(format2::reader_after_version(who_, in), p, ranks);
    } else {
      from.fail("the format version in the file is " + std::to_string(version) + ", expected " +
                std::to_string(checkpoint_version) + " or " + std::to_string(format2::version));
    }
    ++files_;
    if (old_shard(p).size() == 0) ++empty_shards_;
    has_sums_ = has_sums_ || takes_sums_of(p);
    found_ += own_part(old_shard(p)).size();
  }

  //! Once the files that this rank needs are there; add_own() and add_all() do it themselves.
  void finish() {
    if (found_ != own().size()) fail_checkpoint(who_, "the files do not have the whole shard");
    for (std::size_t s = 0; s < sections_.size(); ++s) {
      auto const expected = files_ - (sections_[s].name == rest_section ? empty_shards_ : 0);
      if (read_[s] == expected || (read_[s] == 0 && (dense_ || !sections_[s].required))) continue;
      fail_checkpoint(who_, "a file has no " + std::string(sections_[s].name));
    }
    for (std::size_t s = 0; s < sections_.size(); ++s) {
      if (sections_[s].kind == spread::masks) place_masks(staged_[s]);
    }
  }
  //! This rank's own file alone, which must have the same shards.
  void add_own(std::istream& in) {
    add(in, who_.rank, who_.size);
    if (!same_shards()) {
      fail_checkpoint(who_, "the shards in the file begin elsewhere; load the files of all ranks");
    }
    finish();
  }
  //! The files of all old ranks, in their order.
  void add_all(std::span<std::istream* const> files) {
    if (files.empty()) fail_checkpoint(who_, "there are no files");
    auto const ranks = static_cast<int>(files.size());
    for (int p = 0; p < ranks; ++p) add(*files[static_cast<std::size_t>(p)], p, ranks);
    finish();
  }

  //! Steps taken.
  [[nodiscard]] std::int64_t steps() const noexcept { return header_.step; }
  //! Steps taken and skipped.
  [[nodiscard]] std::int64_t calls() const noexcept { return header_.step + header_.skipped; }
  //! The masks as the layout has them, and their hash, which is the same on all ranks.
  [[nodiscard]] std::span<mask_word const> masks() const noexcept { return placed_; }
  [[nodiscard]] std::uint64_t masks_hash() const noexcept { return masks_hash_; }

  //! Replaces the state and returns how far it has come.
  checkpoint_header const& commit() {
    for (std::size_t s = 0; s < sections_.size(); ++s) {
      sections_[s].copy(who_, sections_[s].bytes.data(), staged_[s].data(), staged_[s].size());
    }
    return header_;
  }

 private:
  static std::size_t at(std::int64_t i) noexcept { return static_cast<std::size_t>(i); }

  [[nodiscard]] bool takes_sums_of(int p) const noexcept { return p % who_.size == who_.rank; }
  [[nodiscard]] index_range own() const noexcept {
    return {to_->begin(who_.rank), to_->begin(who_.rank) + to_->shard_size(who_.rank)};
  }
  [[nodiscard]] index_range own_part(index_range elements) const noexcept {
    auto const begin = std::max(elements.begin, own().begin);
    return {begin, std::max(begin, std::min(elements.end, own().end))};
  }
  [[nodiscard]] index_range old_shard(int p) const noexcept {
    return {boundaries_[at(p)], boundaries_[at(p) + 1]};
  }
  [[nodiscard]] std::int64_t old_ranks() const noexcept { return std::ssize(boundaries_) - 1; }
  [[nodiscard]] bool same_shards() const noexcept {
    return std::ranges::equal(boundaries_, to_->boundaries());
  }

  //! The index of a section, or the number of sections if the optimizer has none of that name.
  [[nodiscard]] std::size_t index_of(std::string_view name) const noexcept {
    return at(std::ranges::find(sections_, name, &checkpoint_section::name) - sections_.begin());
  }
  [[nodiscard]] bool has(std::string_view name) const noexcept {
    return index_of(name) < sections_.size();
  }

  void read_current_format(hashing_reader& from, int p, int ranks) {
    accept_header(from, read_header(from, header_, *to_, ranks), p);
    for (auto left = from.number(); left > 0; --left) read_section(from, from.text(), p);
    from.hash();
  }

  void read_format2(format2::reader from, int p, int ranks) {
    auto const file = format2::read_header(from, header_, *to_, ranks);
    accept_header(from, file.common, p);
    if (files_ > 0 && file.dense != dense_) from.fail("the files are of different optimizers");
    dense_ = file.dense;
    std::vector<mask_word> masks;
    for (auto const name : format2::read_section_names(from, dense_, has("second moment"))) {
      if (name != "masks") {
        read_section(from, name, p);
        continue;
      }
      auto const words = at(format2::mask_slots(header_.lag) * old_ranks() * old_words_per_shard());
      from.expect_same("the size of the masks", from.value(std::uint64_t{}),
                       std::uint64_t{words * sizeof(mask_word)});
      masks = read_words(from, words);
      ++read_.at(index_of(name));
    }
    from.hash();
    accept_masks(format2::convert_masks(file.common, old_words_per_shard(), masks));
  }

  //! Reads the size and content of a section in the file of old rank p.
  template <class Reader>
  void read_section(Reader& from, std::string_view name, int p) {
    auto const size = from.value(std::uint64_t{});
    if (name == master_section || name == rest_section)
      return read_owned_weights(from, name, size, p);
    if (!has(name)) return from.skip(size);
    auto const s = index_of(name);
    auto const& section = sections_[s];
    from.expect_same("the size of a part", size, std::uint64_t{size_in_file(section, p)});
    ++read_[s];
    if (section.kind == spread::summed) {
      read_sums(from, takes_sums_of(p), staged_[s]);
    } else if (section.kind == spread::sharded) {
      read_shard(from, section.element, old_shard(p), staged_[s]);
    } else {
      accept_masks(read_words(from, size / sizeof(mask_word)));
    }
  }

  //! Reads rest_section or master_section. The file of an empty shard may have either or none.
  template <class Reader>
  void read_owned_weights(Reader& from, std::string_view name, std::uint64_t size, int p) {
    from.expect_same("the size of a part", size,
                     std::uint64_t{sizeof(float) * at(old_shard(p).size())});
    bool const whole = name == master_section;
    // 0.2a filled its master weights in the first step.
    if (size == 0 || (whole && header_.step == 0)) return from.skip(size);
    if (!has(rest_section)) {
      if (whole) from.fail("the file has master weights; set options.master_weights");
      return from.skip(size);
    }
    auto const s = index_of(rest_section);
    if (read_[s]++ > 0 && whole != header_.whole_master_weights)
      from.fail("only some files have master weights");
    header_.whole_master_weights = whole;
    read_shard(from, sizeof(float), old_shard(p), staged_[s]);
  }

  //! Validates the header of old rank p against the optimizer and the files read before.
  template <class Reader>
  void accept_header(Reader const& from, stored_header const& file, int p) {
    auto const& [version, rank, lag, step, skipped, boundaries, beta1] = file;
    from.expect_same("the rank", rank, std::int64_t{p});
    from.expect_same("the lag", lag, header_.lag);
    constexpr auto most = std::int64_t{1} << 53;
    if (std::min(step, skipped) < 0 || std::max(step, skipped) > most) {
      from.fail("the file says " + std::to_string(step) + " steps and " + std::to_string(skipped) +
                " skipped ones, which cannot be");
    }
    if (boundaries.front() != 0 || boundaries.back() != to_->size() ||
        !std::ranges::is_sorted(boundaries)) {
      from.fail("the shards in the file do not cover the tensors");
    }
    if (boundaries_.empty()) {
      boundaries_ = boundaries;
      header_.step = step;
      header_.skipped = skipped;
      version_ = version;
    }
    if (version != version_) from.fail("the files have different format versions");
    from.expect_same("the step", step, header_.step);
    from.expect_same("the number of skipped steps", skipped, header_.skipped);
    if (boundaries != boundaries_) from.fail("the files are of runs with different shards");
    if (std::bit_cast<std::uint64_t>(beta1) >= std::bit_cast<std::uint64_t>(1.0)) {  // also a NaN
      from.fail("beta1 in the file is outside [0, 1)");
    }
    unit_ = static_cast<float>((1 - header_.beta1) / (1 - beta1));
  }

  //! Bytes of a section in the file of old rank p.
  [[nodiscard]] std::size_t size_in_file(checkpoint_section const& section, int p) const noexcept {
    if (section.kind == spread::summed) return section.bytes.size();
    if (section.kind == spread::sharded) return section.element * at(old_shard(p).size());
    if (section.bytes.empty()) return 0;
    auto const slots = section.bytes.size() / sizeof(mask_word) / at(to_->mask_words());
    return slots * at(old_ranks() * old_words_per_shard()) * sizeof(mask_word);
  }
  [[nodiscard]] std::int64_t old_words_per_shard() const noexcept {
    std::int64_t longest = 0;
    for (int p = 0; p < old_ranks(); ++p) longest = std::max(longest, old_shard(p).size());
    return mask_words(longest);
  }

  template <class Reader>
  void read_sums(Reader& from, bool wanted, std::span<std::byte> sums) const {
    auto const scale = unit_ * static_cast<float>(to_->shards()) / static_cast<float>(old_ranks());
    std::vector<float> buffer(std::min<std::size_t>(sums.size() / sizeof(float), 1 << 16));
    while (!sums.empty()) {
      auto const bytes = std::as_writable_bytes(std::span(buffer));
      auto const part = sums.first(std::min(sums.size(), bytes.size()));
      from.read(bytes.first(part.size()));
      sums = sums.subspan(part.size());
      if (!wanted) continue;
      for (std::size_t i = 0; i < part.size() / sizeof(float); ++i) {
        buffer[i] *= scale;
        if (!has_sums_) continue;
        float sum = 0;
        std::memcpy(&sum, part.data() + i * sizeof(float), sizeof(float));
        buffer[i] += sum;
      }
      std::ranges::copy(bytes.first(part.size()), part.begin());
    }
  }

  template <class Reader>
  void read_shard(Reader& from, std::size_t element, index_range elements,
                  std::span<std::byte> shard) const {
    std::vector<std::byte> old(element * at(elements.size()));
    from.read(old);
    auto const part = own_part(elements);
    if (part.size() == 0) return;
    std::ranges::copy(std::span(old).subspan(element * at(part.begin - elements.begin),
                                             element * at(part.size())),
                      shard.subspan(element * at(part.begin - own().begin)).begin());
  }

  template <class Reader>
  static std::vector<mask_word> read_words(Reader& from, std::size_t words) {
    std::vector<mask_word> masks;  // grows with what is there, whatever the file says
    while (masks.size() < words) {
      auto const next = std::min<std::size_t>(words - masks.size(), 1 << 16);
      masks.resize(masks.size() + next);
      from.read(std::as_writable_bytes(std::span(masks).last(next)));
    }
    return masks;
  }
  void accept_masks(std::vector<mask_word> const& masks) {
    if (masks_.empty()) masks_ = masks;
    if (masks != masks_) fail_checkpoint(who_, "the masks are not those of the other ranks");
  }

  //! The masks as the layout has them, without what is frozen by now.
  void place_masks(std::span<std::byte> section) {
    if (section.empty()) return;
    auto& placed = placed_;
    placed.assign(section.size() / sizeof(mask_word), 0);
    bool const same = same_shards();
    auto const words = to_->words_per_shard(), old_words = old_words_per_shard();
    auto const* old = masks_.data();
    auto const trained = trained_mask(*to_);
    for (auto now = std::span(placed); !now.empty(); now = now.subspan(at(to_->mask_words()))) {
      int q = 0;
      for (int p = 0; p < old_ranks(); ++p) {
        for (std::int64_t w = 0; w < old_words; ++w) {
          auto bits = *old++;
          if ((bits & ~lanes_of(w, 0, old_shard(p).size())) != 0) {
            fail_checkpoint(who_, "a mask in the file goes beyond the end of a shard");
          }
          if (same) now[at(p * words + w)] = std::exchange(bits, 0);
          for (; bits != 0; bits &= bits - 1) {
            auto const j = old_shard(p).begin + w * mask_word_bits + std::countr_zero(bits);
            while (j >= to_->begin(q) + to_->shard_size(q)) ++q;
            auto const i = j - to_->begin(q);
            now[at(q * words + i / mask_word_bits)] |= mask_word{1} << (i % mask_word_bits);
          }
        }
      }
      for (std::size_t w = 0; w < trained.size(); ++w) now[w] &= trained[w];
    }
    xxh64 hash;
    hash.add(std::as_bytes(std::span(placed)));
    masks_hash_ = hash.value();
    std::ranges::copy(std::as_bytes(std::span(placed)), section.begin());
  }

  caller who_;
  checkpoint_header header_;
  layout const* to_;
  std::vector<checkpoint_section> sections_;
  std::vector<std::vector<std::byte>> staged_;
  std::vector<std::int64_t> boundaries_;   // of the old shards
  std::vector<mask_word> masks_, placed_;  // as they were saved, and as they are now
  std::vector<int> read_;                  // by section, how many files had it
  int files_ = 0, empty_shards_ = 0;
  std::uint32_t version_ = 0;  // of the files
  bool dense_ = false;         // format 2 files that hold only moments
  std::uint64_t masks_hash_ = 0;
  std::int64_t found_ = 0;  // elements of the own shard
  float unit_ = 1;          // of the sums in the file
  bool has_sums_ = false;
};

}  // namespace scape::detail
