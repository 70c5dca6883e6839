// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Checks 0.2a's options and template parameters, and maps them to today's options.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <algorithm>
#include <array>
#include <concepts>
#include <cstdint>
#include <span>

#include <scape/compat/legacy_rule.hpp>
#include <scape/compat/options.hpp>
#include <scape/detail/base/xxh64.hpp>
#include <scape/error.hpp>
#include <scape/float16.hpp>

namespace scape::detail {

//! The options as sparse_optimizer<Rule, C, Wire> uses them: `format`, `ramp_steps` and
//! `legacy_recipe` hold what was asked for under another name.
template <class Rule, class Wire>
[[nodiscard]] sparse_optimizer_options resolved(caller op, sparse_optimizer_options o) {
  expect_valid_sizes(op, o);
  if constexpr (!std::same_as<Wire, wire_of_options>) {
    expect(is_real<Wire>, op, "the Wire parameter must be float, bfloat16 or float16");
    // half_codes takes the place of bfloat16's code.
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

inline void expect_valid_legacy(caller op, sparse_optimizer_options const& o) {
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
}

//! The weight decay of a step without `groups`, from whichever of the two places has it.
[[nodiscard]] inline float weight_decay_of(caller op, sparse_optimizer_options const& o,
                                           step_arguments const& a) {
  // 0.2a's {lr, gradient_divisor} would otherwise become a weight decay unnoticed.
  expect(!o.legacy_recipe || a.weight_decay == 0, op,
         "with legacy_recipe, set the weight decay in the options or in `groups`, and "
         "gradient_divisor by name");
  if (o.weight_decay == 0) return a.weight_decay;
  expect(a.weight_decay == 0 && a.groups.empty(), op,
         "the options and the step's arguments both have a weight decay; set only the step's");
  return o.weight_decay;
}

//! A hash of the settings above that must be equal on all ranks; 0, as in core mode, at their
//! defaults.
[[nodiscard]] inline std::uint64_t legacy_options_hash(sparse_optimizer_options const& options,
                                                       bool half_wire) {
  auto const numbers = [](auto... x) { return std::array{static_cast<double>(x)...}; };
  auto const settings = [&](sparse_optimizer_options const& o, bool half) {
    return numbers(o.legacy_recipe, o.clip_norm, o.clip, o.statistic, o.first, o.moment_scaling,
                   o.step_scaling, o.tau_max, o.unmasked, half);
  };
  auto const values = settings(options, half_wire);
  if (values == settings({}, false)) return 0;
  xxh64 hash;
  hash.add(std::as_bytes(std::span(values)));
  return hash.value();
}

}  // namespace scape::detail
