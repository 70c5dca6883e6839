// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Loads and stores of up to 128 bits per thread.

#include <cuda_runtime.h>

#include <cstdint>
#include <cstring>
#include <type_traits>

#include <scape/detail/base/tensor_view.hpp>

namespace scape::detail::cuda {

inline constexpr int vector_bytes = 16;
template <class T>
inline constexpr int vector_length = vector_bytes / static_cast<int>(sizeof(T));

template <class... T>
[[nodiscard]] __device__ bool are_vector_aligned(T const*... pointers) {
  return (reinterpret_cast<std::uintptr_t>(pointers) | ...) % vector_bytes == 0;
}

//! Whether a window from window_at() is contiguous and aligned, so that vector loads can be used.
template <class Window>
[[nodiscard]] __device__ bool takes_vectors(Window const& window) {
  return is_contiguous(window) && are_vector_aligned(address_of(window));
}

//! Holds N consecutive elements of 2 or 4 bytes, 8 or 16 bytes in all, in registers. Elements are
//! unpacked only on use, so load() does not stall the thread. Addresses must be aligned to the
//! vector's size.
template <class T, int N = vector_length<T>>
class packed_vector {
 public:
  __device__ void load(T const* from) {
    auto const all = *reinterpret_cast<unit const*>(from);
    memcpy(words_, &all, sizeof(all));
  }
  __device__ void store(T* to) const {
    unit all;
    memcpy(&all, words_, sizeof(all));
    *reinterpret_cast<unit*>(to) = all;
  }
  [[nodiscard]] __device__ T operator[](int i) const {
    auto const bits = static_cast<element_bits>(words_[i / per_word] >> (i % per_word * 16));
    T value;
    memcpy(static_cast<void*>(&value), &bits, sizeof(T));
    return value;
  }
  __device__ void set(int i, T value) {
    element_bits bits;
    memcpy(&bits, &value, sizeof(T));
    auto& word = words_[i / per_word];
    word = per_word == 1 ? bits : __byte_perm(word, bits, i % 2 == 0 ? 0x3254 : 0x5410);
  }
  //! Sets the 2-byte elements i and i + 1, for an even i.
  __device__ void set_pair(int i, std::uint32_t bits) { words_[i / 2] = bits; }

 private:
  static constexpr int per_word = vector_length<T> / 4;
  using unit = std::conditional_t<N == vector_length<T>, uint4, uint2>;
  using element_bits = std::conditional_t<per_word == 1, std::uint32_t, std::uint16_t>;
  static_assert(sizeof(unit) == N * sizeof(T) && sizeof(element_bits) == sizeof(T));

  std::uint32_t words_[N / per_word] = {};
};

}  // namespace scape::detail::cuda
