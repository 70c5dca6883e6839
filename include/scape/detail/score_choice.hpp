// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Chooses the score of an optimizer's top-k: the rule's, or a coordinate_statistic.

#include <concepts>
#include <cstdint>
#include <type_traits>

#include <scape/compat/legacy_rule.hpp>
#include <scape/detail/update/score.hpp>
#include <scape/optim/options.hpp>
#include <scape/optim/statistics.hpp>

namespace scape::detail {

//! The caller's statistic as a score holds it: kernels need a copy, the host only refers to it.
template <class Statistic, class Context>
struct chosen_statistic {
  std::conditional_t<std::same_as<Context, host_context>, Statistic const&, Statistic> own;
  chosen_statistic(sparse_optimizer_options const&, Statistic const& statistic) : own(statistic) {}
  SCAPE_HOST_DEVICE float operator()(statistic_input const& in) const { return own(in); }
};

//! Every statistic_kind in one type, so that top-k is compiled once for all.
template <class Context>
struct chosen_statistic<statistic_of_options, Context> {
  statistic_kind kind;
  literal_statistic literal;
  random_statistic random;
  chosen_statistic(sparse_optimizer_options const& o, statistic_of_options)
      : kind(o.statistic), literal{o.beta1}, random{o.seed} {}
  SCAPE_HOST_DEVICE float operator()(statistic_input const& in) const noexcept {
    if (kind == statistic_kind::staleness_aware) return staleness_aware_statistic{}(in);
    return kind == statistic_kind::literal ? literal(in) : random(in);
  }
};

//! Whether masks are selected by a statistic in place of the rule's score, and when.
template <class Statistic>
[[nodiscard]] bool uses_statistic(sparse_optimizer_options const& o) noexcept {
  return coordinate_statistic<Statistic> || o.statistic != statistic_kind::staleness_aware;
}
template <class Rule, class Statistic>
[[nodiscard]] bool scores_before_send([[maybe_unused]] sparse_optimizer_options const& o) noexcept {
  if constexpr (coordinate_statistic<Statistic>) {
    return Statistic::before_send;
  } else {
    return uses_statistic<Statistic>(o) ? o.statistic == statistic_kind::literal
                                        : Rule::scores_before_send;
  }
}

//! c2d1980's recipe and statistics select without a bound.
template <class Rule, class Statistic>
[[nodiscard]] bool bounds_staleness(sparse_optimizer_options const& o) noexcept {
  return bounded_rule<rule_of<Rule>> && !o.legacy_recipe && !uses_statistic<Statistic>(o);
}

//! What a score reads. The arrays start at the shard's first element.
template <class Gradient>
struct shard_view {
  step_state const* state;
  float const* m;
  std::uint16_t const* age;
  float const* residual;
  Gradient const* gradient;  //!< null if the residual already contains it
  std::int64_t begin;
  std::int64_t steps_ahead;  //!< of the mask; the step itself is read from `state`, for graphs
};

template <class Statistic, class Gradient>
struct statistic_score {
  Statistic statistic;
  shard_view<Gradient> s;
  SCAPE_HOST_DEVICE float operator()(std::int64_t i) const {
    auto const e = s.gradient == nullptr
                       ? s.residual[i]
                       : accumulated<Gradient>{s.residual, s.gradient, s.state}(i);
    return statistic(
        {s.m[i], e, static_cast<float>(s.age[i]), s.begin + i, s.state->steps + s.steps_ahead});
  }
};

//! Calls f(score) once.
template <class Rule, class Context, class Statistic, class Gradient, class F>
void with_score(sparse_optimizer_options const& o, Statistic const& own,
                shard_view<Gradient> const& s, F const& f) {
  if (uses_statistic<Statistic>(o) || (bounded_rule<rule_of<Rule>> && o.legacy_recipe)) {
    f(statistic_score<chosen_statistic<Statistic, Context>, Gradient>{{o, own}, s});
  } else if constexpr (!coordinate_statistic<Statistic>) {
    auto const with = [&](auto unsent) {
      f(coordinate_score<rule_of<Rule>, decltype(unsent)>{&s.state->scalars, s.m, s.age, unsent});
    };
    if (s.gradient == nullptr) return with(kept{s.residual});
    with(accumulated<Gradient>{s.residual, s.gradient, s.state});
  }
}

}  // namespace scape::detail
