// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The arguments of the pass that applies an update rule to the owner's shard.

#include <cstddef>
#include <cstdint>

#include <scape/detail/base/tensor_view.hpp>
#include <scape/detail/message/message_set.hpp>
#include <scape/detail/update/step_state.hpp>
#include <scape/layout.hpp>
#include <scape/update_rule.hpp>

namespace scape::detail {

//! What the owner of a shard keeps; element 0 is the shard's first.
struct owned_state {
  float* m;
  float* v;            //!< null for a rule without one
  std::uint16_t* age;  //!< steps since the coordinate was last sent, at most 65535
  float* rest;         //!< what the model's weights leave out of the owner's; null if nothing
};

//! Pointers are to the context's memory; vectors start at the shard's first element. Gradient and
//! Weights are pointers or tensor_views.
template <class Gradient, class Weights>
struct update_job {
  step_state const* state;
  layout::group_range const* ranges;
  group_arguments const* groups;
  owned_state own;
  Gradient gradient;
  Weights weights;
  rule_scalars const* group_scalars = nullptr;  //!< one per group, in place of the state's
  //! A delayed step changes no weight, and may read the selected ones from this packed copy.
  bool writes_weights = true;
  pointee<Weights> const* old_weights = nullptr;

  [[nodiscard]] SCAPE_HOST_DEVICE rule_scalars const& scalars(int group) const noexcept {
    return group_scalars == nullptr ? state->scalars : group_scalars[group];
  }
  //! The rule gets no weight decay where damping's pass applies it.
  [[nodiscard]] SCAPE_HOST_DEVICE group_arguments
  arguments(layout::group_range const& range) const noexcept {
    auto const given = groups[range.group];
    return {given.lr, range.matrices && state->scalars.damped ? 0 : given.weight_decay};
  }
  //! Turns a sum over the ranks into the rule's u. Sums carry the state's factor 1 - beta1.
  [[nodiscard]] SCAPE_HOST_DEVICE float mean(int group) const noexcept {
    if (group_scalars == nullptr) return state->mean;
    return state->mean *
           (state->scalars.inverse_one_minus_beta1 / group_scalars[group].inverse_one_minus_beta1);
  }
};

//! Fused: sums the ranks' messages, and encodes the change of the weights into `message`.
struct encoded_values {
  received_messages received;
  wire format;
  std::byte* message;
  float const* sums = nullptr;  //!< of the messages, if sum_and_measure() kept them
};

//! Standalone: reads packed sums and writes packed new weights, or the weights in place if null.
struct packed_values {
  float const* sums;
  float* updated;
};

}  // namespace scape::detail
