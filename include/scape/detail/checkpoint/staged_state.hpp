// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Holds a rank's state in host memory during a load, either in a staging copy or directly in the
//! arrays of a newly constructed optimizer.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>
#include <type_traits>
#include <vector>

#include <scape/detail/arithmetic/mask_ranges.hpp>
#include <scape/detail/base/huge_pages.hpp>
#include <scape/detail/checkpoint/format.hpp>
#include <scape/detail/geometry/buckets.hpp>
#include <scape/float16.hpp>

namespace scape::detail {

//! ORs `count` bits of `from`, starting at `from_bit`, into `to`, starting at `to_bit`.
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

template <class T>
[[nodiscard]] float float_at(std::byte const* bytes) noexcept {
  T value;
  std::memcpy(static_cast<void*>(&value), bytes, sizeof(T));
  return static_cast<float>(value);
}

//! Computes sums += scale * values, or sums = scale * values if `first` is set. `values` holds
//! floats or bfloat16s, as the element size `element` indicates.
template <class Sum>
void add_residual(std::span<std::byte const> values, std::size_t element, float scale, bool first,
                  std::byte* sums) noexcept {
  // The common case has its own loop, which the compiler can vectorize.
  if (first && element == sizeof(float) && std::is_same_v<Sum, float>) {
    for (std::size_t i = 0; i < values.size(); i += sizeof(float)) {
      auto const term = float_at<float>(&values[i]) * scale;
      std::memcpy(sums + i, &term, sizeof(float));
    }
    return;
  }
  for (std::size_t i = 0; i < values.size(); i += element, sums += sizeof(Sum)) {
    auto const x =
        element == sizeof(float) ? float_at<float>(&values[i]) : float_at<bfloat16>(&values[i]);
    float const volatile rounded = x * scale;  // volatile prevents fusing into an FMA
    float const term = rounded;
    Sum const sum(first ? term : term + float_at<Sum>(sums));
    std::memcpy(sums, &sum, sizeof(Sum));
  }
}

//! The arrays into which a state is loaded, initially all zero. The class is a template so that
//! only programs that load compile it.
template <class = void>
class staged_state {
 public:
  staged_state() = default;
  //! `to` must outlive this object. `several_terms` means that several old residuals are summed;
  //! the sum is then staged in FP32 and rounded only once. `in_place` writes directly to the
  //! sections' memory, which must be zeroed host memory.
  staged_state(geometry const& to, std::span<checkpoint_section const> sections, bool several_terms,
               bool in_place)
      : to_(&to), sections_(sections.begin(), sections.end()) {
    for (auto const& section : sections) {
      auto const elements = section.bytes.size() / section.element;
      auto& own = copies_.emplace_back();
      if (section.kind == spread::masks) {
        if (elements == 0) continue;
        masks_.resize(elements / at(to.ranks * to.words_per_rank()));
        for (auto& mask : masks_) mask.resize(at(mask_words(to.size())));
      } else {
        bool const wide = several_terms && section.kind == spread::summed;
        auto const size = elements * (wide ? sizeof(float) : section.element);
        if (!in_place || size != section.bytes.size()) resize_in_huge_pages(own, size);
      }
    }
  }

  void put(std::size_t section, std::int64_t offset, std::span<std::byte const> values) noexcept {
    std::memcpy(&memory(section)[at(offset) * sections_[section].element], values.data(),
                values.size());
  }
  void add(std::size_t section, std::int64_t offset, std::span<std::byte const> values,
           std::size_t element, float scale, bool first) noexcept {
    auto const sums = memory(section);
    if (sums.size() == at(to_->size()) * sizeof(float)) {
      add_residual<float>(values, element, scale, first, &sums[at(offset) * sizeof(float)]);
    } else {
      add_residual<bfloat16>(values, element, scale, first, &sums[at(offset) * sizeof(bfloat16)]);
    }
  }
  //! ORs `count` bits, from bit `first` of `bits`, into mask `slot` at element `offset` of the
  //! optimizer's vector.
  void add_mask_bits(std::size_t slot, std::int64_t offset, mask_word const* bits,
                     std::int64_t first, std::int64_t count) noexcept {
    add_bit_run(bits, first, masks_[slot].data(), offset, count);
  }

  //! Adds `ranges` of the optimizer's vector to every mask.
  void select(run_list const& ranges) noexcept {
    for (auto& mask : masks_) {
      for (auto const& range : ranges) set_range(mask, range);
    }
  }

  //! Converts the staged sections to the optimizer's types and memory layout. Clears the mask bits
  //! of tensors that are frozen in `model`.
  void finish(layout const& model) {
    place_masks(model);
    for (std::size_t s = 0; s < sections_.size(); ++s) {
      if (copies_[s].size() <= sections_[s].bytes.size()) continue;
      add_residual<bfloat16>(copies_[s], sizeof(float), 1, /*first=*/true, copies_[s].data());
      copies_[s].resize(sections_[s].bytes.size());
    }
  }
  [[nodiscard]] std::span<mask_word const> masks() const noexcept { return placed_; }
  //! Returns the bytes to copy into the optimizer's section, or an empty span if it was loaded in
  //! place.
  [[nodiscard]] std::span<std::byte const> bytes(std::size_t section) const noexcept {
    if (sections_[section].kind == spread::masks) return std::as_bytes(masks());
    return copies_[section];
  }
  //! Where a section other than the masks is staged.
  [[nodiscard]] std::span<std::byte> memory(std::size_t section) noexcept {
    return copies_[section].empty() ? sections_[section].bytes : std::span(copies_[section]);
  }

 private:
  void place_masks(layout const& model) {
    run_list frozen;
    for (auto const& span : model.spans()) {
      if (span.policy == span_policy::frozen)
        frozen.push_back({span.offset, span.offset + span.length});
    }
    auto const block = to_->words_per_rank();
    placed_.resize(masks_.size() * at(to_->ranks * block));
    auto* into = placed_.data();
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
    masks_.clear();
  }

  geometry const* to_ = nullptr;
  std::vector<checkpoint_section> sections_;
  std::vector<std::vector<std::byte>> copies_;  // one staging buffer per section
  std::vector<std::vector<mask_word>> masks_;   // one mask per slot, in the vector's element order
  std::vector<mask_word> placed_;               // the masks in the optimizer's per-shard layout
};

}  // namespace scape::detail
