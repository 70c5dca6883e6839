// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Presents separately allocated tensors as one flat vector. The passes take weights and gradients
//! either as a plain pointer or as a tensor_view, so the functions here are overloaded for both.

#include <algorithm>
#include <cstdint>
#include <type_traits>

#include <scape/config.hpp>

namespace scape::detail {

//! Finds the tensor that contains a flat index, in constant time unless many small tensors are
//! adjacent.
struct tensor_index {
  //! The flat offset of each tensor, followed by the vector's length.
  std::int64_t const* begins = nullptr;
  //! A lookup table with the tensor that contains every 2^shift-th element, followed by the last
  //! tensor.
  std::int64_t const* of_block = nullptr;
  int shift = 0;

  [[nodiscard]] SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE std::int64_t tensor_of(
      std::int64_t element) const noexcept {
    auto first = of_block[element >> shift];
    for (auto last = of_block[(element >> shift) + 1]; first < last;) {
      auto const middle = (first + last) / 2;
      if (begins[middle + 1] <= element) {
        first = middle + 1;
      } else {
        last = middle;
      }
    }
    return first;
  }
};

//! Tells nvcc that an address from a table is in global memory, so it needs no generic loads.
template <class T>
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE T* in_global_memory(T* address) noexcept {
#if defined(__CUDA_ARCH__)
  __builtin_assume(__isGlobal(address));
#endif
  return address;
}

//! The result of indexing a tensor_view. A const element is returned by value, because an absent
//! tensor has no memory to refer to.
template <class T>
using element_access = std::conditional_t<std::is_const_v<T>, std::remove_const_t<T>, T&>;

//! Indexes separately allocated tensors like a pointer into one flat vector. An absent (null)
//! tensor reads as zeros if T is const, and must not be accessed otherwise.
template <class T>
struct tensor_view {
  tensor_index index = {};
  void* const* tensors = nullptr;  //!< each tensor's address, or null if the tensor is absent
  std::int64_t first = 0;          //!< the flat index of this view's element 0

  [[nodiscard]] SCAPE_HOST_DEVICE tensor_view operator+(std::int64_t n) const noexcept {
    return {index, tensors, first + n};
  }
  //! Returns the address of elements [i, i + length), or null if they span several tensors or their
  //! tensor is absent. `length` must be positive.
  [[nodiscard]] SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE T* find(std::int64_t i,
                                                              std::int64_t length) const noexcept {
    auto const element = first + i, t = index.tensor_of(element);
    if (tensors[t] == nullptr || element + length > index.begins[t + 1]) return nullptr;
    return static_cast<T*>(tensors[t]) + (element - index.begins[t]);
  }
  SCAPE_HOST_DEVICE element_access<T> operator[](std::int64_t i) const noexcept {
    auto const element = first + i, t = index.tensor_of(element);
    if constexpr (std::is_const_v<T>) {
      if (tensors[t] == nullptr) return element_access<T>(0.0F);
    }
    return in_global_memory(static_cast<T*>(tensors[t]))[element - index.begins[t]];
  }
};

template <class Pointer>
inline constexpr bool is_tensor_view = false;
template <class T>
inline constexpr bool is_tensor_view<tensor_view<T>> = true;

//! A substitute for std::declval, which clang does not allow in device code.
template <class T>
SCAPE_HOST_DEVICE T const& unevaluated() noexcept;

//! The element type of a pointer or a tensor_view, without const.
template <class Pointer>
using pointee = std::remove_cvref_t<decltype(unevaluated<Pointer>()[0])>;

template <class T>
[[nodiscard]] T const* read_only(T* all) noexcept {
  return all;
}
template <class T>
[[nodiscard]] tensor_view<T const> read_only(tensor_view<T> const& all) noexcept {
  return {all.index, all.tensors, all.first};
}

//! A range of a tensor_view. If the range lies within one tensor, `direct` points to it, and
//! indexing skips the search for the tensor.
template <class T>
struct tensor_window {
  T* direct;
  tensor_view<T> view;

  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE element_access<T> operator[](
      std::int64_t i) const noexcept {
    return direct != nullptr ? in_global_memory(direct)[i] : view[i];
  }
};

//! Returns a view of elements [begin, begin + length), indexed from 0. `length` must be positive.
template <class T>
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE T* window_at(T* all, std::int64_t begin,
                                                   std::int64_t) noexcept {
  return all + begin;
}
template <class T>
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE tensor_window<T> window_at(tensor_view<T> const& all,
                                                                 std::int64_t begin,
                                                                 std::int64_t length) noexcept {
  return {all.find(begin, length), all + begin};
}
template <class Pointer>
using window_of = decltype(window_at(unevaluated<Pointer>(), 0, 0));

//! is_contiguous() says whether a result of window_at() is one array in memory. Only then may
//! address_of() be called on it.
template <class T>
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE bool is_contiguous(T*) noexcept {
  return true;
}
template <class T>
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE bool is_contiguous(tensor_window<T> const& w) noexcept {
  return w.direct != nullptr;
}
template <class T>
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE T* address_of(T* window) noexcept {
  return window;
}
template <class T>
SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE T* address_of(tensor_window<T> const& w) noexcept {
  return in_global_memory(w.direct);
}

//! Calls f(offset, address or null if absent, count) for each tensor's share of the first `length`
//! elements. The view's index and table must be in host memory; its tensors need not be.
template <class T, class F>
void for_each_run(T* all, std::int64_t length, F const& f) {
  if (length > 0) f(std::int64_t{0}, all, length);
}
template <class T, class F>
void for_each_run(tensor_view<T> const& all, std::int64_t length, F const& f) {
  for (std::int64_t done = 0; done < length;) {
    auto const end = all.index.begins[all.index.tensor_of(all.first + done) + 1] - all.first;
    auto const count = std::min(end, length) - done;
    f(done, all.find(done, count), count);
    done += count;
  }
}

//! Copies the first `length` elements to `to` on the host, with zeros for absent tensors.
template <class T>
void copy_window(tensor_view<T const> const& from, std::int64_t length, T* to) noexcept {
  for_each_run(from, length, [=](std::int64_t offset, T const* run, std::int64_t count) {
    if (run == nullptr) {
      std::fill_n(to + offset, count, T(0.0F));
    } else {
      std::copy_n(run, count, to + offset);
    }
  });
}
//! Returns a host pointer to elements [begin, begin + length). If they are not contiguous in
//! memory, they are first copied into `room`.
template <class Pointer>
pointee<Pointer> const* read_window(Pointer const& all, std::int64_t begin, std::int64_t length,
                                    [[maybe_unused]] pointee<Pointer>* room) noexcept {
  if constexpr (std::is_pointer_v<Pointer>) {
    return all + begin;
  } else {
    if (auto const* const direct = all.find(begin, length)) return direct;
    copy_window(all + begin, length, room);
    return room;
  }
}

}  // namespace scape::detail
