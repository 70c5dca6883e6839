// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! How many values each step of an optimizer sends.

#include <algorithm>
#include <array>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/detail/arithmetic/mask_ranges.hpp>
#include <scape/detail/optimizer/config.hpp>
#include <scape/layout.hpp>

namespace scape::detail {

//! The densities of the steps around the current one, in a run that follows its link. A delayed
//! step reads two of them while the trainer's next one chooses a third.
class chosen_densities {
 public:
  explicit chosen_densities(step_config const& config) noexcept
      : range_(config.densities()), given_(config.options.densities) {
    restart();
  }
  void restart() noexcept { ring_.fill(range_.first()); }
  void choose(std::int64_t call, double density) noexcept {
    ring_[at(call) % ring_.size()] = std::clamp(density, range_.least, range_.most);
  }
  [[nodiscard]] double of(std::int64_t call) const noexcept {
    return call < std::ssize(given_) ? given_[at(call)] : ring_[at(call) % ring_.size()];
  }

 private:
  density_range range_;
  std::span<double const> given_;
  //! It reaches back to the step whose times the host reads.
  std::array<double, link_lag + 3> ring_ = {};
};

//! Plans how many values a step sends. A flush sends everything, and so do the steps of an undamped
//! run before its first mask arrives. A step whose mask was loaded from a checkpoint sends what
//! that mask selects. All other steps follow the density and the sparsity warm-up, or the link. The
//! constructor's arguments must outlive this object.
class density_schedule {
 public:
  density_schedule(layout const& l, step_config const& config, chosen_densities const& chosen)
      : layout_(&l),
        options_(&config.options),
        chosen_(&chosen),
        dense_until_(config.dense_calls()) {}

  SCAPE_NOINLINE void plan(std::int64_t call, send_plan& result) const {
    auto const loaded = call - loaded_from_;
    if (call < dense_until_ || flushes(call)) {
      layout_->plan(1, 0, result);
    } else if (call >= options_->lag && loaded < std::ssize(loaded_)) {
      result = loaded_[at(loaded)];
    } else if (options_->least_density > 0) {
      layout_->plan(chosen_->of(call), 1, result);
    } else {
      layout_->plan(options_->density, options_->ramp(call), result);
    }
  }
  //! Whether step number `call` and all later steps send the same number of values. The step must
  //! not be the optimizer's first.
  [[nodiscard]] bool settled(std::int64_t call) const noexcept {
    return call >= std::max<std::int64_t>({options_->lag, options_->ramp_steps,
                                           loaded_from_ + std::ssize(loaded_), flush_ + 1});
  }

  void set_flush(std::int64_t call, bool wanted) noexcept { flush_ = wanted ? call : -1; }
  [[nodiscard]] bool flushes(std::int64_t call) const noexcept { return call == flush_; }

  //! Restarts the schedule at step number `call`. Afterwards, pass the loaded global masks of steps
  //! `call`, `call` + 1, ... to add_loaded().
  void resume(std::int64_t call) noexcept {
    loaded_from_ = call;
    flush_ = -1;
    loaded_.clear();
  }
  void add_loaded(std::span<mask_word const> mask) {
    count_into_plan(*layout_, mask, loaded_.emplace_back(layout_->plan(1)));
  }

 private:
  layout const* layout_;
  sparse_optimizer_options const* options_;
  chosen_densities const* chosen_;
  std::int64_t dense_until_;
  std::int64_t flush_ = -1;
  std::int64_t loaded_from_ = 0;
  std::vector<send_plan> loaded_;
};

}  // namespace scape::detail
