// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Data from a loaded checkpoint that the first step after load() still has to check or apply.

#include <cstdint>
#include <span>

#include <scape/concepts.hpp>
#include <scape/detail/checkpoint/in_flight.hpp>

namespace scape::detail {

template <communicator C>
struct optimizer_state;

template <communicator C>
struct loaded_facts {
  std::uint64_t masks_hash = 0;
  //! Whether state_arrays::rest holds whole master weights from a master_section. The next step
  //! subtracts the model's weights from them.
  bool whole_master_weights = false;
  stored_flight flight = {};
  //! Points to next_loaded_changes(). Calling it through a pointer means that only programs that
  //! load checkpoints have to compile it.
  std::span<indexed_value> (*next_changes)(caller, typename C::context_type const&,
                                           optimizer_state<C>&) = nullptr;
  std::int64_t delivered = 0;  //!< The number of words of `flight` that are already applied.
};

}  // namespace scape::detail
