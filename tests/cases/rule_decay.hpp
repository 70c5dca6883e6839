// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Rules with weight decay of their own kind, and the probe that tells them from decoupled ones.

#include <doctest/doctest.h>

#include <cstdint>

#include <scape/detail/arithmetic/rule_decay.hpp>
#include <scape/detail/host/runtime.hpp>
#include <scape/optim/adams.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/published_adams.hpp>

#include "support/backends.hpp"

namespace scape::testing::rule_decay {

enum class kind : std::uint8_t { l2_penalty, none, once_per_send, cautious, after_the_step };

template <kind Kind>
struct adam_with : adamw {
  SCAPE_HOST_DEVICE static void update(rule_scalars const& c, group_arguments const& group, float u,
                                       float tau, float& m, float& v, float& w) noexcept {
    if (Kind == kind::l2_penalty) u += (1 - c.beta1) * tau * group.weight_decay * w;
    adamw::update(c, {group.lr, 0}, u, tau, m, v, w);
    if (Kind == kind::once_per_send) w = group.decayed(w, 1);
    if (Kind == kind::after_the_step || (Kind == kind::cautious && m * w > 0))
      w = group.decayed(w, tau);
  }
};

template <class B, class Rule>
bool is_decoupled(float beta1 = 0.9F) {
  typename B::template vector<detail::step_state> state(1);
  typename B::template vector<double> result(1, -1);
  state[0].scalars = rule_scalars(beta1, 0.95F, 1e-8F, /*with_damping=*/true);
  B::run(0, [&](auto const& ctx) {
    detail::runtime<typename B::context>::run(
        "test", ctx, detail::probe_decoupled_decay<Rule>{state.data(), result.data()});
  });
  return result[0] != 0;
}

TEST_CASE_TEMPLATE("only decoupled weight decay passes the probe", B, COMMUNICATORS) {
  for (float const beta1 : {0.0F, 0.9F, 0.999F}) {
    CHECK(is_decoupled<B, adamw>(beta1));
    CHECK(is_decoupled<B, adams>(beta1));
    CHECK(is_decoupled<B, published_adams>(beta1));
    CHECK(is_decoupled<B, adam_with<kind::after_the_step>>(beta1));
    CHECK(!is_decoupled<B, adam_with<kind::l2_penalty>>(beta1));
  }
  CHECK(!is_decoupled<B, adam_with<kind::none>>());
  CHECK(!is_decoupled<B, adam_with<kind::once_per_send>>());
  CHECK(!is_decoupled<B, adam_with<kind::cautious>>());
}

}  // namespace scape::testing::rule_decay
