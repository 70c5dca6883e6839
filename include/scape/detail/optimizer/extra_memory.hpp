// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Allocates memory for the rare steps whose messages do not fit the memory that the caller
//! supplied: see message_memory.hpp.

#include <cstddef>
#include <functional>
#include <optional>
#include <span>

#include <scape/config.hpp>
#include <scape/detail/base/backend.hpp>

namespace scape::detail {

//! A callback that frees its previous allocation in stream order, and returns `bytes` zeroed bytes.
using extra_allocator = std::function<std::byte*(std::size_t bytes)>;

template <class Context>
class extra_memory {
 public:
  [[nodiscard]] std::span<std::byte> bytes() const noexcept { return bytes_; }
  //! Reallocates the memory and discards its content. Unless `allocator` is set, all work that uses
  //! the old memory must have finished.
  SCAPE_COLD void resize(std::size_t size) {
    bytes_ = {};
    own_.reset();
    if (allocator) {
      bytes_ = {allocator(size), size};
    } else if (size > 0) {
      bytes_ = own_.emplace(size).bytes();
    }
  }

  extra_allocator allocator;  //!< A framework's allocator. If empty, scape allocates by itself.

 private:
  std::optional<typename runtime<Context>::step_buffer> own_;
  std::span<std::byte> bytes_;
};

}  // namespace scape::detail
