// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Combines an optimizer's options and the traits of its update rule into the settings of a step.

#include <algorithm>
#include <cstdint>
#include <string_view>

#include <scape/detail/arithmetic/residual.hpp>
#include <scape/detail/optimizer/density_control.hpp>
#include <scape/layout.hpp>
#include <scape/optim/options.hpp>
#include <scape/update_rule.hpp>

namespace scape::detail {

[[nodiscard]] SCAPE_NOINLINE inline std::int64_t largest_count(send_plan const& plan) noexcept {
  return *std::max_element(plan.counts.begin(), plan.counts.end());
}

struct step_config {
  sparse_optimizer_options options;
  std::string_view rule;
  bool keeps_second_moment = false;
  bool scores_before_send = false;
  bool bounds_staleness = false;
  bool rule_decays_matrices = false;  //!< If so, damping's pass applies no weight decay.
  //! Whether the backend's passes use fused multiply-add, which affects rounding.
  bool fuses_products = has_fused_multiply_add;

  //! Returns the number of initial steps that send everything, because no mask has arrived yet.
  [[nodiscard]] std::int64_t dense_calls() const noexcept {
    return options.damping > 0 ? 0 : options.lag;
  }
  [[nodiscard]] std::int64_t delay_start() const noexcept {
    if (options.delay_start >= 0) return options.delay_start;
    return options.ramp_steps > 0 ? options.ramp_steps : 0;
  }
  //! Returns the steps of the sparsity warm-up that precede the delay. Damping may fade in only
  //! during these, because a delayed step needs all of it.
  [[nodiscard]] std::int64_t undelayed_warm_up() const noexcept {
    return std::min(std::max<std::int64_t>(options.ramp_steps, 0), delay_start());
  }
  //! Returns the length of a damped run's sparsity warm-up if that is short and not delayed, and
  //! otherwise 0. Such a warm-up allocates the memory for its messages: see message_memory.hpp.
  //! One of a single step does not count, since programs use it to rule out later allocations.
  [[nodiscard]] std::int64_t short_warm_up() const noexcept {
    auto const steps = options.ramp_steps;
    bool const is_short = steps > 1 && steps <= fade_steps && undelayed_warm_up() == steps;
    return options.damping > 0 && is_short && !follows_link() ? steps : 0;
  }
  [[nodiscard]] bool follows_link() const noexcept { return options.least_density > 0; }
  [[nodiscard]] density_range densities() const noexcept {
    return {options.least_density, options.density};
  }
  //! Whether the message memory is sized for the density instead of for dense steps. Only a short
  //! warm-up, a flush or a loaded mask can then need more.
  [[nodiscard]] bool sizes_follow_density() const noexcept {
    return options.damping > 0 && (options.ramp(0) == 1 || short_warm_up() > 0);
  }
  //! Returns the number of values per shard for which the message buffers are sized.
  [[nodiscard]] SCAPE_COLD std::int64_t most_scheduled(layout const& l) const {
    return sizes_follow_density() ? largest_count(l.plan(options.density)) : l.max_shard_size();
  }
  //! Returns the most values per shard that the first sparse delayed step sends.
  [[nodiscard]] SCAPE_COLD std::int64_t most_delayed(layout const& l) const {
    return largest_count(
        l.plan(options.density, options.ramp(std::max(delay_start(), dense_calls()))));
  }
  //! Whether a shard's owner stores the difference between its exact weights and the model's
  //! weights, which rounding and quantization cause.
  [[nodiscard]] bool keeps_weights() const noexcept {
    return options.master_weights || options.format != wire::float32;
  }
  //! Whether a sharp fall of a rate scales that difference.
  [[nodiscard]] bool follows_rates() const noexcept { return options.format != wire::float32; }
  [[nodiscard]] residual_pointer residual_type() const noexcept {
    return residual_of(options.residual_format);
  }
  //! Whether a step can leave anything in the residual, because it sparsifies or quantizes.
  [[nodiscard]] bool is_lossy(layout const& l) const {
    return options.format != wire::float32 || is_sparse(l, options.density);
  }
  //! The bound on the norm of a rank's own gradient; 0 if there is none.
  [[nodiscard]] double own_norm_bound(layout const& l) const {
    return is_lossy(l) ? double{options.max_norm} * l.shards() : 0;
  }
};

//! Throws argument_error for settings that do not work with buckets. A bucket is sent before the
//! whole gradient exists, and the gradient is not kept for the update rule.
inline void expect_fit_for_buckets(caller op, step_config const& config) {
  auto const& o = config.options;
  expect(o.lag >= 1, op, "buckets need a lag of 1 or more, so that the mask precedes the gradient");
  expect(config.bounds_staleness, op,
         "buckets need a rule with bounded staleness, such as adamw or adams");
  expect(!o.check_agreement, op, "check_agreement does not work with buckets");
}

//! Throws argument_error for settings that do not work with a delay. When a delayed update runs,
//! its gradient is gone, and the residual may already contain the next gradient.
SCAPE_COLD inline void expect_fit_for_delay(caller op, step_config const& config) {
  auto const& o = config.options;
  expect(o.lag == 1, op, "delay needs a lag of 1: the mask is sent with the weight update");
  expect(config.bounds_staleness, op,
         "delay needs a rule with bounded staleness, such as adamw or adams");
  expect(!o.check_agreement && !o.statistics, op,
         "check_agreement and statistics wait for each step, so they do not work with delay");
}

//! Fills in the defaults that depend on the whole job's `model`. Throws argument_error for invalid
//! options that memory sizes depend on; expect_valid() checks the others.
template <update_rule Rule>
[[nodiscard]] step_config config_of(caller op, layout const& model,
                                    sparse_optimizer_options const& given) {
  auto const options = with_default_damping(op, model, given);
  expect_valid_sizes(op, options);
  return {options,
          Rule::name,
          Rule::keeps_second_moment,
          Rule::scores_before_send,
          bounded_rule<Rule>,
          decaying_rule<Rule>};
}

}  // namespace scape::detail
