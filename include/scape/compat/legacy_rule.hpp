// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! 0.2a's update formula, in which a rule supplies only the second moment, as an update_rule.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <concepts>
#include <string_view>
#include <type_traits>

#include <scape/compat/rebuild_scalars.hpp>
#include <scape/update_rule.hpp>

namespace scape {
namespace detail {

template <class R>
concept has_second_moment = requires(float x) {
  { R::second_moment(x, x, x, x, x) } -> std::convertible_to<float>;
};
template <class R>
concept only_second_moment = has_second_moment<R> && !requires {
  R::scores_before_send;
};

//! See rebuild_element for the formula.
template <class Rule>
struct legacy_rule {
  static constexpr std::string_view name = Rule::name;
  static constexpr bool keeps_second_moment = Rule::keeps_second_moment;
  static constexpr bool scores_before_send = false;

  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE static void update(rule_scalars const& c,
                                                           group_arguments const& group, float u,
                                                           float tau, float& m, float& v,
                                                           float& w) noexcept {
    auto scalars = c.legacy;
    scalars.learning_rate = group.lr;
    scalars.weight_decay = group.weight_decay;
    float not_kept = 0;
    rebuild_element<Rule>(scalars, u, tau, m, keeps_second_moment ? v : not_kept, w);
  }
  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE static float score(rule_scalars const&, float m, float e,
                                                           float age) noexcept {
    return (m + e) * (1 + age);
  }
};

template <only_second_moment R>
struct recipe<R> {
  using type = legacy_rule<R>;
};

//! Calls f(std::type_identity<R>) with the update_rule R that a step uses.
template <class Rule, class F>
void with_rule([[maybe_unused]] bool legacy_recipe, F const& f) {
  if constexpr (has_second_moment<Rule>) {
    if (legacy_recipe) return f(std::type_identity<legacy_rule<Rule>>{});
  }
  f(std::type_identity<rule_of<Rule>>{});
}

}  // namespace detail

//! An update_rule, or a rule of 0.2a: `name`, `keeps_second_moment` and
//!
//!     static float second_moment(float beta2, float one_minus_beta2, float m, float v, float g);
template <class R>
concept optimizer_rule = update_rule<detail::rule_of<R>>;

}  // namespace scape
