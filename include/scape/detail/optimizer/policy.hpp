// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The hooks through which compat/ implements deprecated options in a step. current_policy is the
//! default, whose hooks change nothing.

#include <string>
#include <type_traits>
#include <utility>

#include <scape/detail/optimizer/config.hpp>
#include <scape/detail/update/score.hpp>
#include <scape/error.hpp>
#include <scape/optim/options.hpp>

namespace scape::detail {

//! Throws argument_error, naming the field, if a deprecated option is not at its default.
inline void expect_no_deprecated(caller op, sparse_optimizer_options const& o) {
  sparse_optimizer_options const defaults;
  std::pair<char const*, bool> const fields[] = {
      {"legacy_recipe", o.legacy_recipe == defaults.legacy_recipe},
      {"weight_decay", o.weight_decay == defaults.weight_decay},
      {"clip_norm", o.clip_norm == defaults.clip_norm},
      {"clip", o.clip == defaults.clip},
      {"density_ramp_steps", o.density_ramp_steps == defaults.density_ramp_steps},
      {"statistic", o.statistic == defaults.statistic},
      {"seed", o.seed == defaults.seed},
      {"first", o.first == defaults.first},
      {"moment_scaling", o.moment_scaling == defaults.moment_scaling},
      {"step_scaling", o.step_scaling == defaults.step_scaling},
      {"tau_max", o.tau_max == defaults.tau_max},
      {"unmasked", o.unmasked == defaults.unmasked},
      {"offload_chunk", o.offload_chunk == defaults.offload_chunk}};
  for (auto const& [name, unchanged] : fields) {
    if (unchanged) continue;
    op.fail(std::string(name) +
            " is deprecated, and SCAPE_NO_DEPRECATED is defined; see docs/upgrading.md");
  }
}

template <class Rule>
struct current_policy {
  using rule = rule_of<Rule>;
  using codes = wire_codes;

  //! Converts the options to a step_config. It validates only the options that memory sizes depend
  //! on, and expect_valid() checks the others.
  [[nodiscard]] static step_config configure(caller op, sparse_optimizer_options const& options) {
    expect_valid_sizes(op, options);
    expect_no_deprecated(op, options);
    return config_of<Rule>(options);
  }
  static void expect_valid(caller, sparse_optimizer_options const&) noexcept {}
  //! The weight decay of a step without step_arguments::groups.
  [[nodiscard]] static float weight_decay(caller, step_config const&,
                                          step_arguments const& arguments) noexcept {
    return arguments.weight_decay;
  }

  //! A hook that returns true if the policy has itself clipped the gradient and checked it for Inf
  //! and NaN, so that the step need not.
  template <class... Arguments>
  static bool clips(Arguments const&...) noexcept {
    return false;
  }
  //! Calls f once, with the function that scores the shard's coordinates for the top-k.
  template <class Gradient, class F>
  void with_score(step_config const&, shard_view<Gradient> const& shard, F const& f) const {
    with_rule_score<Rule>(shard, f);
  }
  //! Calls f once, with the std::type_identity of the update rule to run.
  template <class F>
  static void with_rule(step_config const&, F const& f) {
    f(std::type_identity<Rule>{});
  }
  template <class... Arguments>
  void after_update(Arguments const&...) noexcept {}
  static void amend_report(step_report&, step_config const&, step_state const&) noexcept {}
};

}  // namespace scape::detail
