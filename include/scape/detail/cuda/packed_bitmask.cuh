// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Element-wise device functors of packed_bitmask.

#include <cstdint>

#include <scape/config.hpp>
#include <scape/detail/arithmetic/mask_ranges.hpp>

namespace scape::detail::cuda {

struct is_nonzero {
  [[nodiscard]] __device__ bool operator()(std::uint8_t byte) const { return byte != 0; }
};

struct unpack_byte {
  mask_word const* mask;
  std::uint8_t* bytes;
  __device__ void operator()(std::int64_t i) const {
    bytes[i] = static_cast<std::uint8_t>(mask[i / mask_word_bits] >> i % mask_word_bits & 1);
  }
};

template <class Index>
struct set_indexed_bit {
  Index const* indices;
  mask_word* mask;
  std::int64_t size;

  __device__ void operator()(std::int64_t i) const {
    // A negative index wraps to a huge value, which the bounds check rejects.
    auto const element = static_cast<std::uint64_t>(indices[i]);
    if (element >= static_cast<std::uint64_t>(size)) return;
    atomicOr(reinterpret_cast<unsigned long long*>(mask) + element / mask_word_bits,
             1ULL << element % mask_word_bits);
  }
};

template <class Op>
struct combine_words {
  mask_word const* a;
  mask_word const* b;
  mask_word* out;
  std::int64_t n;
  Op op;
  __device__ void operator()(std::int64_t w) const { out[w] = op(a[w], b[w]) & lanes_of(w, 0, n); }
};

struct write_selected {
  std::int64_t wanted;
  std::int64_t* out;
  __device__ void operator()(std::int64_t element, std::int64_t r) const {
    if (r == wanted) *out = element;
  }
};

}  // namespace scape::detail::cuda
