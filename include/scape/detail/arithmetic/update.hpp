// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The arguments of the pass that applies an update rule to the owner's shard.

#include <cstddef>
#include <cstdint>

#include <scape/detail/arithmetic/message_set.hpp>
#include <scape/detail/arithmetic/step_state.hpp>
#include <scape/detail/base/tensor_view.hpp>
#include <scape/layout.hpp>
#include <scape/update_rule.hpp>

namespace scape::detail {

//! The optimizer state that only a shard's owner keeps. Index 0 is the shard's first element.
struct owned_state {
  float* m;
  float* v;            //!< the second moment, or null if the rule has none
  std::uint16_t* age;  //!< steps since the coordinate was last sent, at most 65535
  float* rest;         //!< the owner's exact weights minus the model's weights, or null if not kept
};

//! The arguments for updating one shard. Pointers are to the context's memory, and vectors start at
//! the shard's first element. Weights is a pointer or a tensor_view.
template <class Weights>
struct update_job {
  step_state const* state;
  layout::group_range const* ranges;
  group_arguments const* groups;
  owned_state own;
  Weights weights;
  //! If not null, one set of scalars per parameter group, which replaces state->scalars.
  rule_scalars const* group_scalars = nullptr;
  //! Whether the pass writes the shard's new weights, which a delayed or damped step does not. If
  //! `old_weights` is not null, the pass reads the selected weights from that packed copy.
  bool writes_weights = true;
  pointee<Weights> const* old_weights = nullptr;
  bool rule_decays_matrices = false;

  [[nodiscard]] SCAPE_HOST_DEVICE rule_scalars const& scalars(int group) const noexcept {
    return group_scalars == nullptr ? state->scalars : group_scalars[group];
  }
  //! Returns a range's learning rate and weight decay. The decay is 0 for the matrices that
  //! the damping pass decays.
  [[nodiscard]] SCAPE_HOST_DEVICE group_arguments
  arguments(layout::group_range const& range) const noexcept {
    auto const given = groups[range.group];
    bool const decayed_later = range.matrices && state->scalars.damped && !rule_decays_matrices;
    return {given.lr, decayed_later ? 0 : given.weight_decay};
  }
  //! Returns the factor that turns a gradient sum over the ranks into the rule's input u. The sums
  //! already contain the global factor 1 - beta1, which is corrected for a group with its own
  //! beta1. Updates are not clipped.
  [[nodiscard]] SCAPE_HOST_DEVICE float mean(layout::group_range const& range) const noexcept {
    auto const common = range.updates ? state->scalars.own_share : state->mean;
    if (group_scalars == nullptr) return common;
    return common * (state->scalars.inverse_one_minus_beta1 /
                     group_scalars[range.group].inverse_one_minus_beta1);
  }
};

//! The input and output of the optimizer's fused update pass, which sums the `received` messages
//! and encodes the weight update into `message`.
struct encoded_values {
  received_messages received;
  wire format;
  std::byte* message;
  //! The sums of the received messages, if sum_and_measure() has cached them.
  float const* sums = nullptr;
};

//! The input and output of the standalone update pass, which reads packed gradient `sums`. It
//! writes the packed new weights to `updated`, or updates the weights in place if `updated` is
//! null.
struct packed_values {
  float const* sums;
  float* updated;
};

}  // namespace scape::detail
