// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A packed mask together with its number of elements. Operations on a view ignore the bits past
//! the last element when they read, and clear them when they write.

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>

#include <scape/config.hpp>
#include <scape/error.hpp>
#include <scape/span.hpp>

namespace scape {

//! A non-owning view of a mask of `size` bits. The words are in host memory for a host_context, and
//! in device memory for a cuda_context.
template <class Word>
struct basic_bitmask_view {
  std::span<Word> words;  //!< has exactly mask_words(size) words
  std::int64_t size;      //!< number of elements

  //! `memory` may be longer than needed. Throws argument_error if it is too short.
  basic_bitmask_view(device_span<Word> memory, std::int64_t elements) : size(elements) {
    auto const needed = elements / mask_word_bits + (elements % mask_word_bits > 0 ? 1 : 0);
    detail::expect(elements >= 0 && std::ssize(memory) >= needed, "bitmask_view", [&] {
      return "there are " + std::to_string(memory.size()) + " words of memory, " +
             std::to_string(needed) + " are needed for " + std::to_string(elements) + " elements";
    });
    words = memory.first(static_cast<std::size_t>(needed));
  }
};

struct bitmask_view : basic_bitmask_view<mask_word> {
  using basic_bitmask_view::basic_bitmask_view;
};

struct const_bitmask_view : basic_bitmask_view<mask_word const> {
  using basic_bitmask_view::basic_bitmask_view;
  const_bitmask_view(bitmask_view mask) : basic_bitmask_view(mask.words, mask.size) {}
};

}  // namespace scape
