// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Checks scape_settings and translates them.

#include <scape/scape.h>

#include <algorithm>
#include <array>
#include <chrono>
#include <cstddef>
#include <memory>
#include <string>
#include <string_view>
#include <vector>

#include <scape/detail/c/rank_optimizer.hpp>
#include <scape/detail/c/status.hpp>
#include <scape/detail/c/structs.hpp>
#include <scape/detail/primitives/damping_plan.hpp>
#include <scape/optim/recipe.hpp>

namespace scape::detail::c {

//! The wire formats, in the order of scape_format.
inline constexpr std::array wires = {wire::float32, wire::bfloat16, wire::float8, wire::float4,
                                     wire::ternary};

//! The recipes, in the order of scape_recipe.
inline constexpr std::array recipes = {recipe_name::recommended, recipe_name::slow_links,
                                       recipe_name::adaptive};

[[nodiscard]] inline wire wire_of(caller op, std::string_view name, scape_format format) {
  auto const index = static_cast<std::size_t>(format);
  expect(index < wires.size(), op, concat({name, " is not a scape_format"}));
  return wires[index];
}

[[nodiscard]] inline std::chrono::milliseconds timeout_of(caller op, std::string_view name,
                                                          double seconds) {
  expect(is_finite(seconds) && seconds > 0 && seconds <= 1e9, op,
         concat({name, " is ", std::to_string(seconds), ", expected more than 0, up to 1e9"}));
  return std::chrono::ceil<std::chrono::milliseconds>(std::chrono::duration<double>(seconds));
}

//! Returns a communicator's options with the settings' two timeouts.
template <class Options>
[[nodiscard]] Options timeouts_of(caller op, scape_settings const& s) {
  Options options;
  options.deadline = timeout_of(op, "timeout_seconds", s.timeout_seconds);
  if (auto const seconds = s.startup_timeout_seconds; seconds != 0)
    options.startup_deadline = timeout_of(op, "startup_timeout_seconds", seconds);
  return options;
}

[[nodiscard]] inline scape_settings read_settings(caller op, scape_settings const* given) {
  return read_struct<scape_settings>(op, given, "settings", SCAPE_SETTINGS_INITIALIZER);
}

inline void use_recipe(caller op, scape_settings* given, scape_recipe name) {
  auto s = read_settings(op, given);
  expect(name >= SCAPE_RECIPE_RECOMMENDED && name <= SCAPE_RECIPE_ADAPTIVE, op,
         "recipe is not a scape_recipe");
  auto const [options, shards] = settings_of(recipes[at(name - SCAPE_RECIPE_RECOMMENDED)]);
  expect(options.least_density == 0 || s.size > offsetof(scape_settings, least_density), op,
         "this recipe needs the scape_settings of a newer scape.h");
  s.density = options.density;
  s.least_density = options.least_density;
  s.format = static_cast<scape_format>(std::ranges::find(wires, options.format) - wires.begin());
  s.block_length = shards.block_length;
  s.damping = options.damping;
  s.delay = options.delay;
  s.ramp_steps = options.ramp_steps;
  s.ramp_power = options.ramp_power;
  write_struct(op, given, s.size, "settings", s);
}

//! Returns a description that has no spans yet.
[[nodiscard]] inline description describe(caller op, scape_settings const& s) {
  expect(s.dtype == SCAPE_FLOAT32 || s.dtype == SCAPE_BFLOAT16, op,
         "dtype is neither SCAPE_FLOAT32 nor SCAPE_BFLOAT16");
  expect(s.buckets >= 1, op, concat({"buckets is ", s.buckets, ", expected at least 1"}));
  expect_directions(op, s.damping);  // The C++ options would take -1 for their default.
  expect(s.adamw_steps >= 0, op, "adamw_steps is negative");
  expect(!s.bfloat16_node_sums || s.ranks_per_node != 1, op,
         "bfloat16_node_sums needs nodes; set ranks_per_node");
  expect(!s.overlap_node_sums || s.ranks_per_node != 1, op,
         "overlap_node_sums needs nodes; set ranks_per_node");
  expect(s.density_count == 0 || (s.density_count > 0 && s.densities != nullptr), op,
         "density_count is negative, or densities is NULL");
  auto const densities =
      std::make_shared<std::vector<double> const>(s.densities, s.densities + s.density_count);
  // A geometric warm-up cannot end at density 0.
  bool const warms_up = s.ramp_steps == SCAPE_DEFAULT_RAMP && s.damping > 0 && s.density > 0;
  auto ramp_steps = s.ramp_steps;
  if (ramp_steps == SCAPE_DEFAULT_RAMP) ramp_steps = warms_up ? default_ramp_steps : -1;
  return {.options = {.density = s.density,
                      .ramp_steps = ramp_steps,
                      .beta1 = s.beta1,
                      .beta2 = s.beta2,
                      .epsilon = s.epsilon,
                      .max_norm = s.max_norm,
                      .format = wire_of(op, "format", s.format),
                      .master_weights = s.dtype == SCAPE_BFLOAT16,
                      .offload_residual = s.offload_residual,
                      .buckets = s.buckets,
                      .residual_format = wire_of(op, "residual_format", s.residual_format),
                      .ramp_power = s.ramp_power,
                      .delay = s.delay,
                      .damping = s.damping,
                      .bfloat16_node_sums = s.bfloat16_node_sums,
                      .overlap_node_sums = s.overlap_node_sums,
                      .allow_reshape = s.allow_reshape,
                      .least_density = s.least_density,
                      .densities = *densities},
          .weight_decay = s.weight_decay,
          .gradient_divisor = s.gradient_divisor,
          .block_length = s.block_length,
          .adamw_steps = s.adamw_steps,
          .restarts_after_failure = s.restarts_after_failure,
          .has_default_warm_up = warms_up,
          .disk = s.checkpoint_per_site ? checkpoint_disk::per_site : checkpoint_disk::shared,
          .densities = densities};
}

//! Makes the optimizer's checks before the ranks connect. A later refusal would abort the new
//! communicators, and slower ranks would report a lost peer instead of the cause.
inline void expect_valid_options(caller op, description const& model) {
  auto const shards = static_cast<int>(model.size() >> 32) + 1;  // A shard's length is limited.
  layout const whole(model.size(), shards, model.spans, {.block_length = model.block_length});
  expect_valid(op, whole, model.options);
  expect_valid(op, whole, step_arguments{.gradient_divisor = model.gradient_divisor});
  expect(is_finite(model.weight_decay), op, "weight_decay is not finite");
}

}  // namespace scape::detail::c
