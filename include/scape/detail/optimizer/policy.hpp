// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The points at which compat/ may change a step. This is the policy that changes nothing.

#include <string>
#include <type_traits>

#include <scape/detail/optimizer/config.hpp>
#include <scape/detail/update/score.hpp>
#include <scape/error.hpp>
#include <scape/optim/options.hpp>

namespace scape::detail {

//! Throws argument_error, naming the field, if a deprecated option is not at its default.
inline void expect_no_deprecated(caller op, sparse_optimizer_options const& o) {
  using options = sparse_optimizer_options;
  auto const refuse = [&](auto options::*field, char const* name) {
    expect(o.*field == options{}.*field, op, [&] {
      return std::string(name) +
             " is deprecated, and SCAPE_NO_DEPRECATED is defined; see docs/upgrading.md";
    });
  };
  refuse(&options::legacy_recipe, "legacy_recipe");
  refuse(&options::weight_decay, "weight_decay");
  refuse(&options::clip_norm, "clip_norm");
  refuse(&options::clip, "clip");
  refuse(&options::density_ramp_steps, "density_ramp_steps");
  refuse(&options::statistic, "statistic");
  refuse(&options::seed, "seed");
  refuse(&options::first, "first");
  refuse(&options::moment_scaling, "moment_scaling");
  refuse(&options::step_scaling, "step_scaling");
  refuse(&options::tau_max, "tau_max");
  refuse(&options::unmasked, "unmasked");
  refuse(&options::offload_chunk, "offload_chunk");
}

template <class Rule>
struct current_policy {
  using codes = wire_codes;

  //! Checks only what memory sizes depend on; expect_valid() checks the rest.
  [[nodiscard]] static step_config configure(caller op, sparse_optimizer_options const& options) {
    expect_valid_sizes(op, options);
    expect_no_deprecated(op, options);
    return config_of<Rule>(options);
  }
  static void expect_valid(caller, sparse_optimizer_options const&) noexcept {}
  //! Of a step without step_arguments::groups.
  [[nodiscard]] static float weight_decay(caller, step_config const&,
                                          step_arguments const& arguments) noexcept {
    return arguments.weight_decay;
  }

  //! True if it has clipped the gradient and counted the non-finite ones in the step's place.
  template <class... Arguments>
  static bool clips(Arguments const&...) noexcept {
    return false;
  }
  //! Calls f(score) once.
  template <class Gradient, class F>
  void with_score(step_config const&, shard_view<Gradient> const& shard, F const& f) const {
    with_rule_score<Rule>(shard, f);
  }
  //! Calls f(std::type_identity<the rule of the update>) once.
  template <class F>
  static void with_rule(step_config const&, F const& f) {
    f(std::type_identity<Rule>{});
  }
  template <class... Arguments>
  void after_update(Arguments const&...) noexcept {}
  static void amend_report(step_report&, step_config const&, step_state const&) noexcept {}
};

}  // namespace scape::detail
