// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The hash by which checkpoint format 2 identifies a model.

#include <bit>
#include <cstdint>

#include <scape/detail/base/fnv1a.hpp>

namespace scape::detail {

//! `spans`: those of a layout of `size` elements.
template <class Spans>
[[nodiscard]] std::uint64_t model_hash(std::int64_t size, Spans const& spans) noexcept {
  fnv1a hash;
  hash.add(static_cast<std::uint64_t>(size));
  for (auto const& s : spans) {
    hash.add(static_cast<std::uint64_t>(s.length));
    hash.add(static_cast<std::uint64_t>(s.policy));
    hash.add(std::bit_cast<std::uint64_t>(s.density.value_or(-1.0)));
  }
  return hash.value();
}

}  // namespace scape::detail
