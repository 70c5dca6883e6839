// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Allocates memory for the rare steps whose messages do not fit the memory that the caller
//! supplied: see message_memory.hpp.

#include <cstddef>
#include <functional>
#include <optional>
#include <span>
#include <string_view>

#include <scape/config.hpp>
#include <scape/detail/base/backend.hpp>
#include <scape/detail/base/concat.hpp>
#include <scape/detail/base/warning.hpp>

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
  bool stays = false;  //!< Whether to keep the memory after a step, because every step needs it.

 private:
  std::optional<typename runtime<Context>::step_buffer> own_;
  std::span<std::byte> bytes_;
};

//! Warns that the caller's memory is too small, and that scape allocates more. This is not an
//! error, so that memory that was sized for one density also serves a higher one.
SCAPE_COLD inline void warn_of_short_memory(caller who, std::string_view kind, std::size_t bytes) {
  warn(who, concat({"the ", kind, " memory is too small for the messages at this density, so ",
                    bytes, " bytes are allocated. Call ", kind, "_bytes() with these options"}));
}

}  // namespace scape::detail
