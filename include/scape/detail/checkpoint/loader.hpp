// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Assembles one rank's optimizer state from files of any released format, and reshards it.

#include <algorithm>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <istream>
#include <map>
#include <optional>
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
#include <scape/detail/checkpoint/part_header.hpp>
#include <scape/detail/checkpoint/staged_state.hpp>
#include <scape/detail/geometry/buckets.hpp>
#include <scape/error.hpp>
#include <scape/layout.hpp>

namespace scape::detail {

//! Collects one rank's state from files of the same model, saved with any ranks, nodes, buckets and
//! shards. The state stays as it is until commit(). Of the summed parts, rank r of P takes those of
//! the old ranks r, r + P, r + 2P, ...; in a hierarchy, these count nodes.
class checkpoint_loader {
 public:
  //! `sections` are what commit() replaces. `expected` says nothing of the steps. Refers to `model`
  //! and `to`.
  checkpoint_loader(caller who, checkpoint_header expected, layout const& model, geometry const& to,
                    std::vector<checkpoint_section> sections)
      : who_(who),
        header_(std::move(expected)),
        model_(&model),
        to_(&to),
        sections_(std::move(sections)),
        staged_(to, who.rank, sections_),
        read_(sections_.size()) {
    header_.whole_master_weights = false;  // the files decide
  }

  //! Reads and checks the state in file `number` of so many, each of them once and a part's in
  //! ascending order. `part` is the file's, if the caller has read that header. Returns false,
  //! after the header, if this rank needs nothing else of it.
  bool add(std::istream& in, int number, int files, std::optional<model_part> part = {},
           bool reads_all = false) {
    hashing_reader from(who_, in);
    auto magic = from.value(magic_bytes{});
    if (magic == part_magic && !part) {
      part = read_part(from, files);
      from = hashing_reader(who_, in);
      magic = from.value(magic_bytes{});
    }
    if (magic != checkpoint_magic) from.fail("this is not a saved optimizer state");
    auto const count = part.value_or(model_part{}).count;
    from.expect_same("the rank within the node", part.value_or(model_part{}).index, number % count);
    old_rank const old{{number % count, count}, number / count, files / count, reads_all};

    auto const version = from.value(std::uint32_t{});
    if (version == format2::version)
      return read_format2(format2::reader_after_version(who_, in), old);
    if (version != checkpoint_version && version != bucket_checkpoint_version) {
      from.fail("the format version in the file is " + std::to_string(version) + ", expected " +
                std::to_string(checkpoint_version) + ", " +
                std::to_string(bucket_checkpoint_version) + " or " +
                std::to_string(format2::version));
    }
    auto const file = read_header(from, version, old.ranks, std::ssize(model_->spans()));
    expect_model(from, file, header_.rule, *model_, lengths_within(*model_, runs_of(file, old)));
    if (!accept_header(from, file, old)) return false;
    for (auto left = from.number(); left > 0; --left) read_section(from, from.text(), old);
    from.hash();
    return true;
  }

  //! Once the files that this rank needs are there; add_own() and add_all() do it themselves.
  void finish() {
    if (found_ != length_of(staged_.owned()))
      fail_checkpoint(who_, "the files do not have the whole shard");
    for (std::size_t s = 0; s < sections_.size(); ++s) {
      auto const expected = files_ - (sections_[s].name == rest_section ? empty_shards_ : 0);
      if (read_[s] == expected || (read_[s] == 0 && (dense_ || !sections_[s].required))) continue;
      fail_checkpoint(who_, "a file has no " + std::string(sections_[s].name));
    }
    for (auto const& [index, part] : parts_) {
      if (!staged_.add_masks(part.where, part.masks))
        fail_checkpoint(who_, "a mask in the file goes beyond the end of a shard");
    }
    masks_ = staged_.finish(*model_, sections_);
    if (masks_.empty()) return;
    xxh64 hash;
    hash.add(std::as_bytes(std::span(masks_)));
    masks_hash_ = hash.value();
  }
  //! This rank's own file alone, which must have the same shards.
  void add_own(std::istream& in) {
    add(in, to_->part.file_of(who_.rank), who_.size * to_->part.count, {}, true);
    if (parts_.begin()->second.where != *to_) {
      fail_checkpoint(who_, "the shards in the file begin elsewhere; load the files of all ranks");
    }
    finish();
  }
  //! The files of all old ranks, in their order.
  void add_all(std::span<std::istream* const> files) {
    if (files.empty()) fail_checkpoint(who_, "there are no files");
    auto const count = static_cast<int>(files.size());
    for (int f = 0; f < count; ++f) add(*files[at(f)], f, count, {}, to_->part.count == 1);
    finish();
  }

  [[nodiscard]] layout const& model() const noexcept { return *model_; }
  [[nodiscard]] geometry const& target() const noexcept { return *to_; }
  //! The runs of an old part, once any file was added.
  [[nodiscard]] run_list old_runs(model_part part) const {
    auto const buckets = parts_.begin()->second.where.runs.size();
    return part_runs(model_->size(), part, static_cast<int>(buckets));
  }
  //! Steps taken.
  [[nodiscard]] std::int64_t steps() const noexcept { return header_.step; }
  //! Steps taken and skipped.
  [[nodiscard]] std::int64_t calls() const noexcept { return header_.step + header_.skipped; }
  //! The masks as the optimizer has them, and their hash, which is the same on all its ranks.
  [[nodiscard]] std::span<mask_word const> masks() const noexcept { return masks_; }
  [[nodiscard]] std::uint64_t masks_hash() const noexcept { return masks_hash_; }

  //! Replaces the state and returns how far it has come.
  checkpoint_header const& commit() {
    for (std::size_t s = 0; s < sections_.size(); ++s) {
      auto const bytes = staged_.bytes(s);
      sections_[s].copy(who_, sections_[s].bytes.data(), bytes.data(), bytes.size());
    }
    return header_;
  }

 private:
  //! Whose file is being read. In a hierarchy its rank is its node.
  struct old_rank {
    model_part part;
    int rank, ranks;
    bool reads_all;
  };
  //! What the files of one part have in common.
  struct old_part {
    geometry where;
    std::vector<mask_word> masks = {};
  };

  static std::size_t at(std::int64_t i) noexcept { return static_cast<std::size_t>(i); }

  [[nodiscard]] bool takes_sums_of(old_rank old) const noexcept {
    return old.rank % who_.size == who_.rank;
  }
  [[nodiscard]] geometry const& where(old_rank old) const {
    return parts_.at(old.part.index).where;
  }
  [[nodiscard]] run_list runs_of(stored_header const& file, old_rank old) const {
    auto const buckets = (std::ssize(file.boundaries) - 1) / old.ranks;
    return part_runs(model_->size(), old.part, static_cast<int>(buckets));
  }
  //! The index of a section, or the number of sections if the optimizer has none of that name.
  [[nodiscard]] std::size_t index_of(std::string_view name) const noexcept {
    return at(std::ranges::find(sections_, name, &checkpoint_section::name) - sections_.begin());
  }
  [[nodiscard]] bool has(std::string_view name) const noexcept {
    return index_of(name) < sections_.size();
  }

  bool read_format2(format2::reader from, old_rank old) {
    auto const file = format2::read_header(from, header_, *model_, old.ranks);
    if (!parts_.empty() && version_ == format2::version && file.dense != dense_)
      from.fail("the files are of different optimizers");
    dense_ = file.dense;
    old.reads_all = true;  // only the hash at its end guards the header
    accept_header(from, file.common, old);
    auto const block = where(old).words_per_rank();
    std::vector<mask_word> masks;
    for (auto const name : format2::read_section_names(from, dense_, has("second moment"))) {
      if (name != "masks") {
        read_section(from, name, old);
        continue;
      }
      auto const words = at(format2::mask_slots(header_.lag) * old.ranks * block);
      from.expect_same("the size of the masks", from.value(std::uint64_t{}),
                       std::uint64_t{words * sizeof(mask_word)});
      masks = read_words(from, words);
      ++read_.at(index_of(name));
    }
    from.hash();
    accept_masks(old, format2::convert_masks(file.common, block, masks));
    return true;
  }

  //! Reads the size and content of a section.
  template <class Reader>
  void read_section(Reader& from, std::string_view name, old_rank old) {
    auto const size = from.value(std::uint64_t{});
    if (name == master_section || name == rest_section)
      return read_owned_weights(from, name, size, old);
    if (!has(name)) return from.skip(size);
    auto const s = index_of(name);
    auto const expect_size = [&](std::size_t bytes) {
      from.expect_same("the size of a part", size, std::uint64_t{bytes});
    };
    auto const& there = where(old);
    ++read_[s];
    if (sections_[s].kind == spread::summed) {
      bool const halves = version_ == bucket_checkpoint_version && size == 2 * at(there.size());
      auto const element = halves ? sizeof(bfloat16) : sizeof(float);
      expect_size(element * at(there.size()));
      if (!takes_sums_of(old)) return from.skip(size);
      auto const scale = unit_ * static_cast<float>(who_.size) / static_cast<float>(old.ranks);
      staged_.read_sums(from, s, there.runs, element, scale, old.rank == who_.rank);
    } else if (sections_[s].kind == spread::sharded) {
      auto const runs = there.owned(old.rank);
      expect_size(sections_[s].element * at(length_of(runs)));
      staged_.read_shard(from, s, runs, sections_[s].element);
    } else {
      auto const slots = at(std::max<std::int64_t>(header_.lag, 1));
      expect_size(slots * at(old.ranks * there.words_per_rank()) * sizeof(mask_word));
      accept_masks(old, read_words(from, size / sizeof(mask_word)));
    }
  }

  //! Reads rest_section or master_section. The file of an empty shard may have either or none.
  template <class Reader>
  void read_owned_weights(Reader& from, std::string_view name, std::uint64_t size, old_rank old) {
    auto const runs = where(old).owned(old.rank);
    from.expect_same("the size of a part", size,
                     std::uint64_t{sizeof(float) * at(length_of(runs))});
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
    staged_.read_shard(from, s, runs, sizeof(float));
  }

  //! Validates a header against the optimizer and the files read before. Returns whether the rest
  //! of the file is to be read.
  template <class Reader>
  bool accept_header(Reader const& from, stored_header const& file, old_rank old) {
    from.expect_same("the rank", file.rank, std::int64_t{old.rank});
    from.expect_same("the lag", file.lag, header_.lag);
    constexpr auto most = std::int64_t{1} << 53;
    if (std::min(file.step, file.skipped) < 0 || std::max(file.step, file.skipped) > most) {
      from.fail("the file says " + std::to_string(file.step) + " steps and " +
                std::to_string(file.skipped) + " skipped ones, which cannot be");
    }
    geometry const there{old.part, old.ranks, runs_of(file, old), file.boundaries};
    if (!there.is_consistent()) from.fail("the shards in the file do not cover the tensors");
    if (parts_.empty()) {
      header_.step = file.step;
      header_.skipped = file.skipped;
      version_ = file.version;
    }
    auto const& known = parts_.try_emplace(old.part.index, old_part{there}).first->second.where;
    auto const& first = parts_.begin()->second.where;
    if (file.version != version_) from.fail("the files have different format versions");
    from.expect_same("the step", file.step, header_.step);
    from.expect_same("the number of skipped steps", file.skipped, header_.skipped);
    if (there != known || first.part.count != old.part.count ||
        first.runs.size() != there.runs.size())
      from.fail("the files are of runs with different shards");
    if (std::bit_cast<std::uint64_t>(file.beta1) >= std::bit_cast<std::uint64_t>(1.0))  // or NaN
      from.fail("beta1 in the file is outside [0, 1)");
    unit_ = static_cast<float>((1 - header_.beta1) / (1 - file.beta1));

    auto const owned = there.owned(old.rank);
    auto const found = overlap_of(owned, staged_.owned());
    bool const gives_masks = who_.rank % old.ranks == old.rank;
    bool const overlaps = overlap_of(there.runs, to_->runs) > 0;
    if (!old.reads_all && found == 0 && !(overlaps && (takes_sums_of(old) || gives_masks)))
      return false;
    ++files_;
    if (length_of(owned) == 0) ++empty_shards_;
    found_ += found;
    return true;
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
  void accept_masks(old_rank old, std::vector<mask_word> const& masks) {
    auto& known = parts_.at(old.part.index).masks;
    if (known.empty()) known = masks;
    if (masks != known) fail_checkpoint(who_, "the masks are not those of the other ranks");
  }

  caller who_;
  checkpoint_header header_;
  layout const* model_;
  geometry const* to_;
  std::vector<checkpoint_section> sections_;
  staged_state staged_;
  std::map<int, old_part> parts_;  // by index
  std::vector<mask_word> masks_;
  std::vector<int> read_;  // by section, how many files had it
  int files_ = 0, empty_shards_ = 0;
  std::uint32_t version_ = 0;  // of the files
  bool dense_ = false;         // format 2 files that hold only moments
  std::uint64_t masks_hash_ = 0;
  std::int64_t found_ = 0;  // elements of the own shard
  float unit_ = 1;          // of the sums in the file
};

}  // namespace scape::detail
