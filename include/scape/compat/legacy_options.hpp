// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Checks c2d1980's options and template parameters, and maps them to today's options.

#include <algorithm>
#include <array>
#include <concepts>
#include <cstdint>
#include <span>

#include <scape/compat/legacy_rule.hpp>
#include <scape/detail/base/xxh64.hpp>
#include <scape/error.hpp>
#include <scape/float16.hpp>
#include <scape/optim/options.hpp>

namespace scape::detail {

//! sparse_optimizer.cuh adds __nv_bfloat16.
template <class Wire>
inline constexpr bool is_bfloat16_wire = std::same_as<Wire, bfloat16>;

//! The options as sparse_optimizer<Rule, C, Wire> uses them: `format`, `ramp_steps` and
//! `legacy_recipe` hold what was asked for under another name.
template <class Rule, class Wire>
[[nodiscard]] sparse_optimizer_options resolved(caller op, sparse_optimizer_options o) {
  expect_valid_sizes(op, o);
  if constexpr (!std::same_as<Wire, wire_of_options>) {
    expect(std::same_as<Wire, float> || is_bfloat16_wire<Wire>, op,
           "the Wire parameter must be float or bfloat16; replace float16 by wire::bfloat16");
    auto const format = std::same_as<Wire, float> ? wire::float32 : wire::bfloat16;
    auto const preset = o.legacy_recipe ? wire::float32 : sparse_optimizer_options{}.format;
    expect(o.format == format || o.format == preset, op,
           "the Wire parameter contradicts options.format; leave the parameter out");
    o.format = format;
    o.legacy_recipe = true;
  }
  o.legacy_recipe = o.legacy_recipe || only_second_moment<Rule> || o.tau_max != 0 ||
                    o.moment_scaling != age_scaling::sqrt || o.step_scaling != age_scaling::sqrt;
  expect(!o.legacy_recipe || has_second_moment<Rule>, op,
         "legacy_recipe and the age scalings need a rule with second_moment(); scale by tau in the "
         "rule's update() instead");
  expect(o.density_ramp_steps >= 0, op, "density_ramp_steps is negative");
  expect(o.density_ramp_steps == 0 || o.ramp_steps <= 0 || o.ramp_steps == o.density_ramp_steps, op,
         "density_ramp_steps contradicts ramp_steps; set only ramp_steps");
  if (o.legacy_recipe || o.density_ramp_steps > 0) {
    o.ramp_steps = std::max(o.ramp_steps, o.density_ramp_steps);
  }
  return o;
}

inline void expect_valid_legacy(caller op, sparse_optimizer_options const& o, bool on_host) {
  expect(
      on_host || !o.check_agreement, op,
      "check_agreement is for the host; on streams the ranks are compared before the first step");
  expect(is_finite(o.weight_decay), op, "weight_decay is not finite");
  expect(o.clip_norm >= 0, op, "clip_norm is negative; 0 turns clipping off");
  expect(o.clip_norm == 0 || o.max_norm == 0, op,
         "clip_norm and max_norm are both set; set only max_norm");
  expect(o.clip == clip_scope::own_gradient || o.max_norm == 0, op,
         "clip applies to clip_norm; max_norm always clips the mean gradient");
  expect(o.tau_max == 0 || o.tau_max >= 1, op, "tau_max is below 1; 0 means no limit");
  expect(o.offload_chunk >= 1, op, "offload_chunk is below 1");
  expect(o.clip <= clip_scope::mean_square, op, "clip is not a clip_scope");
  expect(o.statistic <= statistic_kind::random, op, "statistic is not a statistic_kind");
  expect(o.first <= first_mask::statistic, op, "first is not a first_mask");
  expect(o.moment_scaling <= age_scaling::linear && o.step_scaling <= age_scaling::linear, op,
         "moment_scaling or step_scaling is not an age_scaling");
  expect(o.unmasked <= unmasked_moment::decay, op, "unmasked is not an unmasked_moment");
  expect(o.nan <= nan_policy::last, op, "nan is not a nan_policy");
}

//! The weight decay of a step without `groups`, from whichever of the two places has it.
[[nodiscard]] inline float weight_decay_of(caller op, sparse_optimizer_options const& o,
                                           step_arguments const& a) {
  // c2d1980's {lr, gradient_divisor} would otherwise become a weight decay unnoticed.
  expect(!o.legacy_recipe || a.weight_decay == 0, op,
         "with legacy_recipe, set the weight decay in the options or in `groups`, and "
         "gradient_divisor by name");
  if (o.weight_decay == 0) return a.weight_decay;
  expect(a.weight_decay == 0 && a.groups.empty(), op,
         "the options and the step's arguments both have a weight decay; set only the step's");
  return o.weight_decay;
}

//! A hash of the options above that must be equal on all ranks.
[[nodiscard]] inline std::uint64_t legacy_options_hash(sparse_optimizer_options const& o) {
  auto const numbers = [](auto... x) { return std::array{static_cast<double>(x)...}; };
  auto const values = numbers(o.legacy_recipe, o.bias_correction, o.clip_norm, o.clip, o.statistic,
                              o.first, o.moment_scaling, o.step_scaling, o.tau_max, o.unmasked);
  xxh64 hash;
  hash.add(std::as_bytes(std::span(values)));
  return hash.value();
}

}  // namespace scape::detail
