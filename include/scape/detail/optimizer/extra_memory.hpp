// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Memory for the rare step whose messages exceed the caller's: see step_config::is_always_sparse.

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

//! Frees its last allocation in the order of the context's work, and returns so many zeros.
using extra_allocator = std::function<std::byte*(std::size_t bytes)>;

template <class Context>
class extra_memory {
 public:
  [[nodiscard]] std::span<std::byte> bytes() const noexcept { return bytes_; }
  //! Discards the content. Without an allocator, all work on it must have ended.
  SCAPE_COLD void resize(std::size_t size) {
    bytes_ = {};
    own_.reset();
    if (allocator) {
      bytes_ = {allocator(size), size};
    } else if (size > 0) {
      bytes_ = own_.emplace(size).bytes();
    }
  }

  extra_allocator allocator;  //!< a framework's, if it has one
  bool stays = false;         //!< every step needs it

 private:
  std::optional<typename runtime<Context>::buffer> own_;
  std::span<std::byte> bytes_;
};

//! Up to release 0.5, memory that was sized for one density served a higher one too.
SCAPE_COLD inline void warn_of_short_memory(caller who, std::string_view kind, std::size_t bytes) {
  warn(who, concat({"the ", kind, " memory is too small for the messages at this density, so ",
                    bytes, " bytes are allocated. Call ", kind, "_bytes() with these options"}));
}

}  // namespace scape::detail
