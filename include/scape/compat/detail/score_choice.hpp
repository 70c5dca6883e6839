// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Chooses the score of an optimizer's top-k: the rule's, or a coordinate_statistic.

#include <concepts>
#include <cstdint>
#include <type_traits>

#include <scape/compat/legacy_rule.hpp>
#include <scape/compat/statistics.hpp>
#include <scape/detail/update/score.hpp>
#include <scape/optim/options.hpp>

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
  float beta1;
  std::uint64_t seed;
  chosen_statistic(sparse_optimizer_options const& o, statistic_of_options)
      : kind(o.statistic), beta1(o.beta1), seed(o.seed) {}
  SCAPE_HOST_DEVICE float operator()(statistic_input const& in) const noexcept {
    if (kind == statistic_kind::staleness_aware) return aged_score(in);
    return kind == statistic_kind::literal ? literal_score(beta1, in) : random_score(seed, in);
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

//! 0.2a's recipe and statistics select without a bound.
template <class Rule, class Statistic>
[[nodiscard]] bool bounds_staleness(sparse_optimizer_options const& o) noexcept {
  return bounded_rule<rule_of<Rule>> && !o.legacy_recipe && !uses_statistic<Statistic>(o);
}

template <class Statistic, class Gradient>
struct statistic_score {
  static constexpr bool shares_selection = true;  //!< see host/topk.hpp
  Statistic statistic;
  shard_view<Gradient> s;
  SCAPE_HOST_DEVICE float operator()(std::int64_t i) const {
    auto const e =
        s.adds_gradient ? accumulated<Gradient>{s.residual, s.gradient, s.state}(i) : s.residual[i];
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
    with_rule_score<rule_of<Rule>>(s, f);
  }
}

}  // namespace scape::detail
