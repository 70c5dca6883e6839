// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Lets the host's top-k read a residual of which only the selected elements were saved, without
//! writing a dense copy to memory.

#include <bit>
#include <cstdint>
#include <span>

#include <scape/config.hpp>
#include <scape/detail/arithmetic/score.hpp>
#include <scape/detail/host/simd.hpp>

namespace scape::detail {

//! A residual for coordinate_score that is `packed` under the mask, and 0 elsewhere.
template <class T>
class sparse_residual {
 public:
  //! A dense copy of 64 consecutive elements.
  struct word {
    word_copy<T> copy;
    SCAPE_HOST_DEVICE float operator()(std::int64_t i) const noexcept {
      return static_cast<float>(copy[i]);
    }
  };

  //! `before` has an entry for each word of the mask, and must outlive this object.
  sparse_residual(mask_word const* mask, T const* packed, std::span<std::int64_t> before) noexcept
      : mask_(mask), packed_(packed), before_(before.data()) {
    for (auto& entry : before) {
      entry = count_;
      count_ += std::popcount(*mask++);
    }
  }

#if defined(__NVCC__)
#pragma nv_exec_check_disable  // Only the host runs this, but its caller is compiled for both.
#endif
  SCAPE_HOST_DEVICE float operator()(std::int64_t i) const noexcept {
    if ((mask_[i / mask_word_bits] >> i % mask_word_bits & 1) == 0) return 0;
    return static_cast<float>(packed_[rank(i)]);
  }
  //! Returns the 64 elements from `first` on, which for block top-k need not begin a mask word.
  [[nodiscard]] SCAPE_ALWAYS_INLINE word for_word(std::int64_t first) const noexcept {
    auto const w = first / mask_word_bits, shift = first % mask_word_bits;
    auto bits = mask_[w];
    auto before = before_[w];
    if (shift != 0) [[unlikely]] {
      bits = bits >> shift | mask_[w + 1] << (mask_word_bits - shift);
      before = rank(first);
    }
    word result;
    result.copy.first = first;
    if (before + mask_word_bits + vector_lanes <= count_) {
      simd::expand_word(bits, packed_ + before, result.copy.values);
    } else {  // The vector version would read past the end.
      portable::expand_word(bits, packed_ + before, result.copy.values);
    }
    return result;
  }

 private:
  //! Counts the set bits before element i.
  [[nodiscard]] std::int64_t rank(std::int64_t i) const noexcept {
    auto const below = (mask_word{1} << i % mask_word_bits) - 1;
    return before_[i / mask_word_bits] + std::popcount(mask_[i / mask_word_bits] & below);
  }

  mask_word const* mask_;
  T const* packed_;
  std::int64_t const* before_;  // the set bits before each word
  std::int64_t count_ = 0;
};

}  // namespace scape::detail
