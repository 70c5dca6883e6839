// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Sequential access to bits and bit fields. The current word stays in a register, so consecutive
//! calls do not wait for each other's stores.

#include <cstdint>

#include <scape/config.hpp>

namespace scape::detail {

//! Sets bits in a zeroed array of words. Indices must ascend: going back to an earlier word would
//! overwrite the bits already set in it.
class ascending_bits {
 public:
  explicit ascending_bits(mask_word* words) noexcept : words_(words) {}
  SCAPE_ALWAYS_INLINE void set(std::uint64_t index) noexcept {
    auto const word = index / mask_word_bits;
    // Clear the cached bits on entering a new word, without a branch, which would be unpredictable.
    bits_ &= mask_word{0} - mask_word{word == word_};
    bits_ |= mask_word{1} << index % mask_word_bits;
    words_[word] = bits_;
    word_ = word;
  }

 private:
  mask_word* words_;
  std::uint64_t word_ = 0;
  mask_word bits_ = 0;
};

//! Appends fields of `width` < 64 bits.
class field_writer {
 public:
  field_writer(mask_word* words, int width) noexcept : next_(words), width_(width) {}
  //! Writes the lowest bits of `value`.
  SCAPE_ALWAYS_INLINE void write(std::uint64_t value) noexcept {
    value &= (mask_word{1} << width_) - 1;
    bits_ |= value << used_;
    used_ += width_;
    if (used_ < mask_word_bits) return;
    *next_++ = bits_;
    used_ -= int{mask_word_bits};
    bits_ = value >> (width_ - used_);
  }
  //! Stores the last, partial word.
  void flush() noexcept {
    if (used_ > 0) *next_ = bits_;
  }

 private:
  mask_word* next_;
  int width_;
  int used_ = 0;
  mask_word bits_ = 0;
};

//! Reads the fields that a field_writer wrote, and never loads a word beyond the last field.
class field_reader {
 public:
  field_reader(mask_word const* words, int width) noexcept : next_(words), width_(width) {}
  SCAPE_ALWAYS_INLINE std::uint64_t read() noexcept {
    auto value = bits_;
    bits_ >>= width_;
    left_ -= width_;
    if (left_ < 0) {
      value |= *next_ << (left_ + width_);
      bits_ = *next_++ >> -left_;
      left_ += int{mask_word_bits};
    }
    return value & ((mask_word{1} << width_) - 1);
  }

 private:
  mask_word const* next_;
  int width_;
  int left_ = 0;
  mask_word bits_ = 0;
};

}  // namespace scape::detail
