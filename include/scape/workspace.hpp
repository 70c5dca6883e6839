// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Caller-owned memory, and how it is carved into aligned pieces.

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <limits>
#include <memory>
#include <new>
#include <span>
#include <string>
#include <string_view>

#include <scape/detail/base/held_memory.hpp>
#include <scape/detail/base/huge_pages.hpp>
#include <scape/error.hpp>

namespace scape {

//! Every carved piece starts at a multiple of this many bytes from the start of an aligned block.
inline constexpr std::size_t workspace_alignment = 256;

namespace detail {

inline void free_host_block(std::byte* block) noexcept {
  ::operator delete (block, std::align_val_t{workspace_alignment});
}

//! The largest size_t stands for all sizes beyond it.
constexpr std::size_t saturated_sum(std::size_t a, std::size_t b) noexcept {
  return a + b < a ? std::numeric_limits<std::size_t>::max() : a + b;
}
constexpr std::size_t saturated_bytes(std::int64_t count, std::size_t element) noexcept {
  constexpr auto most = std::numeric_limits<std::size_t>::max();
  auto const n = static_cast<std::size_t>(count);
  return n > most / element ? most : n * element;
}

constexpr std::size_t align_up(std::size_t bytes) noexcept {
  auto const padded = saturated_sum(bytes, workspace_alignment - 1);
  return padded == std::numeric_limits<std::size_t>::max()
             ? padded
             : padded / workspace_alignment * workspace_alignment;
}

}  // namespace detail

//! Adds up the bytes of the pieces a primitive carves; `arena` takes the same pieces in the same
//! order. One alignment unit of slack is included, so the block itself may be misaligned. Sizes
//! beyond size_t are its largest value, which no memory has.
class workspace_size {
 public:
  template <class T>
  constexpr workspace_size& add(std::int64_t count) noexcept {
    return add_bytes(detail::saturated_bytes(count, sizeof(T)));
  }
  SCAPE_NOINLINE constexpr workspace_size& add_bytes(std::size_t bytes) noexcept {
    bytes_ = detail::saturated_sum(bytes_, detail::align_up(bytes));
    return *this;
  }
  [[nodiscard]] constexpr std::size_t bytes() const noexcept {
    return bytes_ == 0 ? 0 : detail::saturated_sum(bytes_, workspace_alignment);
  }

 private:
  std::size_t bytes_ = 0;
};

//! Hands out aligned pieces of a block, front to back, and what is left of it to a callee.
class arena {
 public:
  SCAPE_NOINLINE arena(std::span<std::byte> block, detail::caller who)
      : who_(who), begin_(block.data()), size_(block.size()) {
    auto const address = reinterpret_cast<std::uintptr_t>(begin_);
    auto const misaligned = address % workspace_alignment;
    used_ = misaligned == 0 ? 0 : workspace_alignment - misaligned;
  }

  //! `count` uninitialised elements. Throws argument_error, naming the bytes needed so far and the
  //! bytes given, when the block is too short.
  template <class T>
  [[nodiscard]] std::span<T> take(std::int64_t count) {
    return {reinterpret_cast<T*>(take_bytes(count, sizeof(T))), static_cast<std::size_t>(count)};
  }

  [[nodiscard]] SCAPE_NOINLINE std::span<std::byte> rest() const noexcept {
    if (used_ >= size_) return {};
    return {begin_ + used_, size_ - used_};
  }

 private:
  SCAPE_NOINLINE std::byte* take_bytes(std::int64_t count, std::size_t element) {
    auto const bytes = detail::saturated_bytes(count, element);
    if (bytes == 0) return nullptr;
    if (used_ > size_ || bytes > size_ - used_) refuse(bytes);
    auto* piece = begin_ + used_;
    used_ += detail::align_up(bytes);
    return piece;
  }
  [[noreturn]] SCAPE_COLD void refuse(std::size_t bytes) const {
    who_.fail(detail::concat({"the workspace has ", size_, " bytes, at least ",
                              detail::saturated_sum(used_, bytes),
                              " are needed; ask the matching *_bytes() function for the size"}));
  }

  detail::caller who_;
  std::byte* begin_;
  std::size_t size_;
  std::size_t used_ = 0;
};

//! A zero-filled, aligned, fixed-size block for callers that have no memory of their own.
class host_buffer {
 public:
  explicit host_buffer(std::size_t bytes)
      : data_(static_cast<std::byte*>(
                  ::operator new (bytes == 0 ? 1 : bytes, std::align_val_t{workspace_alignment})),
              release{bytes}),
        guard_(this->bytes()) {
    detail::prefer_huge_pages(data_.get(), bytes);
    std::memset(data_.get(), 0, bytes);
  }
  [[nodiscard]] std::span<std::byte> bytes() const noexcept {
    return {data_.get(), data_.get_deleter().size};
  }

 private:
  struct release {
    std::size_t size;
    SCAPE_NOINLINE void operator()(std::byte* p) const noexcept {
      auto* const holder = detail::mpi_memory_holder.load();
      if (holder == nullptr || !holder->adopt({p, size})) detail::free_host_block(p);
    }
  };
  std::unique_ptr<std::byte, release> data_;
  detail::guarded_memory guard_;
};

}  // namespace scape
