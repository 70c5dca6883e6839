// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Finds out whether damping can apply a rule's weight decay in the rule's place.

#include <cmath>

#include <scape/config.hpp>
#include <scape/detail/arithmetic/step_state.hpp>
#include <scape/update_rule.hpp>

namespace scape::detail {

//! Runs Rule on a few coordinates, with and without weight decay. Writes 1 to `*result` if the
//! decay only shrinks the weight as group_arguments::decayed() does, and otherwise 0. It runs in
//! the optimizer's context, because a rule may be compiled only for the device.
template <class Rule>
struct probe_decoupled_decay {
  step_state const* state;
  double* result;

  SCAPE_HOST_DEVICE void operator()() const {
    *result = 1;
    for (int i = 0; i < 4; ++i) {
      // Both signs reveal a decay that depends on the update's direction.
      if (!is_decoupled(i % 2 == 0 ? 0.5F : -0.25F, i < 2 ? 1.0F : 4.0F)) *result = 0;
    }
  }

 private:
  struct coordinate {
    float m, v, w;
  };
  //! The rate is so small that it hardly matters whether a rule decays before or after its step.
  static constexpr float rate = 0x1p-12F, weight_decay = 16;

  [[nodiscard]] SCAPE_HOST_DEVICE coordinate updated(float w, float tau, float decay) const {
    coordinate x{0.125F, 0.25F, w};
    group_arguments const group{rate, decay};  // A generic rule cannot deduce a braced list.
    Rule::update(state->scalars, group, 0.25F * (1 - state->scalars.beta1), tau, x.m, x.v, x.w);
    return x;
  }
  [[nodiscard]] SCAPE_HOST_DEVICE bool is_decoupled(float w, float tau) const {
    auto const with = updated(w, tau, weight_decay), without = updated(w, tau, 0);
    return is_near(with.m, without.m, 1e-5F) && is_near(with.v, without.v, 1e-5F) &&
           is_near(without.w - with.w, rate * weight_decay * tau * w, 0.1F);
  }
  [[nodiscard]] SCAPE_HOST_DEVICE static bool is_near(float x, float want, float tolerance) {
    return std::fabs(x - want) <= tolerance * std::fabs(want);
  }
};

}  // namespace scape::detail
