// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Definitions of the members that lagged_mask_allgather keeps for programs written against 0.2a.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <cstdint>
#include <span>

#include <scape/lagged_mask_allgather.hpp>

namespace scape {

template <communicator C>
std::int64_t lagged_mask_allgather<C>::index_words(layout const&, int, send_plan const&) noexcept {
  return 0;
}

template <communicator C>
lagged_mask_allgather<C>::lagged_mask_allgather(layout const& layout, int rank, int lag,
                                                std::span<mask_word> storage,
                                                std::span<std::uint16_t>)
    : lagged_mask_allgather(layout, rank, lag, storage) {}

}  // namespace scape
