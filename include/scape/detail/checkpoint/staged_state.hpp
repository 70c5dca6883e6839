// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A rank's state in host memory while it is loaded. It takes what files of any geometry have of
//! its elements, which it finds by their place in the model.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>
#include <utility>
#include <vector>

#include <scape/detail/checkpoint/format.hpp>
#include <scape/detail/geometry/buckets.hpp>
#include <scape/detail/mask/mask_ranges.hpp>
#include <scape/float16.hpp>

namespace scape::detail {

//! Sets `count` bits from `to_bit` on where those from `from_bit` on are set.
inline void add_bit_run(mask_word const* from, std::int64_t from_bit, mask_word* to,
                        std::int64_t to_bit, std::int64_t count) noexcept {
  for (std::int64_t done = 0; done < count;) {
    auto const i = from_bit + done, j = to_bit + done;
    auto const n =
        std::min(count - done, mask_word_bits - std::max(i % mask_word_bits, j % mask_word_bits));
    auto const bits = from[i / mask_word_bits] >> i % mask_word_bits & lanes_of(0, 0, n);
    to[j / mask_word_bits] |= bits << j % mask_word_bits;
    done += n;
  }
}

class staged_state {
 public:
  //! Refers to `to`.
  staged_state(geometry const& to, int rank, std::span<checkpoint_section const> sections)
      : to_(&to), owned_(to.owned(rank)) {
    for (auto const& section : sections) {
      auto const elements = section.bytes.size() / section.element;
      // Sums are staged as floats, and masks in the order of the optimizer's vector.
      bytes_.emplace_back(section.kind == spread::summed    ? elements * sizeof(float)
                          : section.kind == spread::sharded ? section.bytes.size()
                                                            : 0);
      if (section.kind != spread::masks || elements == 0) continue;
      masks_.assign(elements / at(to.ranks * to.words_per_rank()),
                    std::vector<mask_word>(at(mask_words(to.size()))));
    }
  }

  [[nodiscard]] run_list const& owned() const noexcept { return owned_; }

  //! Reads a residual of `element` bytes each over `runs`. It replaces the sums if `first`.
  template <class Reader>
  void read_sums(Reader& from, std::size_t section, run_list const& runs, std::size_t element,
                 float scale, bool first) {
    std::int64_t done = 0;
    std::vector<std::byte> buffer;
    // Format 2's hash allows cuts only at multiples of 8 bytes, so adjacent runs are read as one.
    for_each_overlap(
        runs, merged(to_->runs), [&](std::int64_t old, std::int64_t now, std::int64_t n) {
          from.skip(at(old - done) * element);
          for (std::int64_t i = 0; i < n; i += piece) {
            buffer.resize(at(std::min(piece, n - i)) * element);
            from.read(buffer);
            add_sums(buffer, element, scale, first, &bytes_[section][at(now + i) * sizeof(float)]);
          }
          done = old + n;
        });
    from.skip(at(length_of(runs) - done) * element);
  }
  //! Reads the `element` bytes each of an old rank that owned `runs`.
  template <class Reader>
  void read_shard(Reader& from, std::size_t section, run_list const& runs, std::size_t element) {
    std::vector<std::byte> all(at(length_of(runs)) * element);
    from.read(all);
    for_each_overlap(runs, owned_, [&](std::int64_t old, std::int64_t now, std::int64_t n) {
      std::memcpy(&bytes_[section][at(now) * element], &all[at(old) * element], at(n) * element);
    });
  }
  //! All slots of an old part's masks. False if a bit has no element.
  [[nodiscard]] bool add_masks(geometry const& from, std::span<mask_word const> words) {
    auto const block = from.words_per_rank();
    if (words.empty()) return true;
    for (int p = 0; p < from.ranks; ++p) {
      auto const runs = from.owned(p);
      for (std::size_t slot = 0; slot < masks_.size(); ++slot) {
        auto const bits = words.subspan((slot * at(from.ranks) + at(p)) * at(block), at(block));
        if (count_bits(bits) != count_bits(bits, {0, length_of(runs)})) return false;
        for_each_overlap(runs, to_->runs, [&](std::int64_t old, std::int64_t now, std::int64_t n) {
          add_bit_run(bits.data(), old, masks_[slot].data(), now, n);
        });
      }
    }
    return true;
  }

  //! Brings the sections into their final form. Returns the masks, without what is frozen by now.
  std::vector<mask_word> finish(layout const& model, std::span<checkpoint_section const> sections) {
    auto placed = placed_masks(model);
    for (std::size_t s = 0; s < sections.size(); ++s) {
      auto const words = std::as_bytes(std::span(placed));
      if (sections[s].kind == spread::masks) bytes_[s].assign(words.begin(), words.end());
      if (bytes_[s].size() > sections[s].bytes.size()) round_to_bfloat16(bytes_[s]);
    }
    return placed;
  }
  [[nodiscard]] std::span<std::byte const> bytes(std::size_t section) const {
    return bytes_[section];
  }

 private:
  static constexpr std::int64_t piece = 1 << 16;
  static std::size_t at(std::int64_t i) noexcept { return static_cast<std::size_t>(i); }

  static run_list merged(run_list const& runs) {
    run_list result;
    for (auto const& run : runs) {
      if (result.empty() || result.back().end != run.begin) result.push_back(run);
      result.back().end = run.end;
    }
    return result;
  }
  template <class T>
  static float value_at(std::byte const* bytes) noexcept {
    T value;
    std::memcpy(static_cast<void*>(&value), bytes, sizeof(T));
    return static_cast<float>(value);
  }
  static void add_sums(std::span<std::byte const> values, std::size_t element, float scale,
                       bool first, std::byte* sums) noexcept {
    for (std::size_t i = 0; i < values.size(); i += element, sums += sizeof(float)) {
      auto x =
          element == sizeof(float) ? value_at<float>(&values[i]) : value_at<bfloat16>(&values[i]);
      x *= scale;
      if (!first) x += value_at<float>(sums);
      std::memcpy(sums, &x, sizeof(float));
    }
  }
  static void round_to_bfloat16(std::vector<std::byte>& floats) {
    for (std::size_t i = 0; i < floats.size(); i += sizeof(float)) {
      bfloat16 const rounded(value_at<float>(&floats[i]));
      std::memcpy(&floats[i / 2], &rounded, sizeof(rounded));
    }
    floats.resize(floats.size() / 2);
  }

  std::vector<mask_word> placed_masks(layout const& model) {
    run_list frozen;
    for (auto const& span : model.spans()) {
      if (span.policy == span_policy::frozen)
        frozen.push_back({span.offset, span.offset + span.length});
    }
    auto const block = to_->words_per_rank();
    std::vector<mask_word> placed(masks_.size() * at(to_->ranks * block));
    auto* into = placed.data();
    for (auto& mask : masks_) {
      for_each_overlap(frozen, to_->runs, [&](std::int64_t, std::int64_t first, std::int64_t n) {
        for (auto w = first / mask_word_bits; w < mask_words(first + n); ++w)
          mask[at(w)] &= ~lanes_of(w, first, first + n);
      });
      for (int p = 0; p < to_->ranks; ++p, into += block) {
        for_each_overlap(to_->runs, to_->owned(p), [&](auto first, auto bit, auto n) {
          add_bit_run(mask.data(), first, into, bit, n);
        });
      }
    }
    return placed;
  }

  geometry const* to_;
  run_list owned_;
  std::vector<std::vector<std::byte>> bytes_;  // by section
  std::vector<std::vector<mask_word>> masks_;  // by slot
};

}  // namespace scape::detail
