// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Which part of a step may come next, and what it gets from the one before.

#include <cstddef>
#include <cstdint>
#include <span>
#include <utility>

#include <scape/detail/mask/masked_shards.hpp>
#include <scape/detail/message/message_set.hpp>
#include <scape/error.hpp>

namespace scape::detail {

//! `none` while a part runs, and after it has failed.
enum class step_part : std::uint8_t { check, reduce, update, none };

struct step_order {
  step_part next = step_part::check;

  void expect_next(caller op, step_part part) const {
    expect(next != step_part::none, op,
           "an earlier step failed half-way; go on from a saved state");
    expect(next == part, op, "a step is check(), reduce() and update(), in this order");
  }
  //! The part sets `next` when it is done.
  void begin(caller op, step_part part) {
    expect_next(op, part);
    next = step_part::none;
  }
  //! Calls f. If it throws, only load() goes on.
  template <class F>
  void guarded(F const& f) {
    auto const before = std::exchange(next, step_part::none);
    f();
    next = before;
  }
};

//! What the reduce-scatter leaves for the update, in the memory of the messages.
struct step_in_flight {
  masked_shards shards = {};  //!< indexed
  received_messages received = {};
  float const* sums = nullptr;    //!< see encoded_values
  std::span<std::byte> gathered;  //!< for the all-gather of the weights' changes
  std::span<std::byte> scratch;   //!< what these leave
};

}  // namespace scape::detail
