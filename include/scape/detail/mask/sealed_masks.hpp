// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Takes gathered masks out of their sealed blocks.

#include <cstdint>

#include <scape/config.hpp>
#include <scape/detail/base/seal.hpp>
#include <scape/layout.hpp>

namespace scape::detail {

//! Copies word i of the ranks' masks, or 0 after a bad seal: no bits, encoded or not.
struct copy_intact_masks {
  mask_word const* blocks;
  std::int64_t words, stride;  //!< of a mask, and of its block
  seal const* apart;           //!< by rank, if the two are equal
  mask_word* to;               //!< may then be `blocks`

  SCAPE_HOST_DEVICE void operator()(std::int64_t i) const noexcept {
    auto const rank = i / words;
    auto const* const block = blocks + rank * stride;
    auto const* const proof =
        stride > words ? reinterpret_cast<seal const*>(block + words) : apart + rank;
    to[i] = proof->intact != 0 ? block[i - rank * words] : 0;
  }
};

}  // namespace scape::detail
