// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! How many values each step of an optimizer sends.

#include <algorithm>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/detail/arithmetic/mask_ranges.hpp>
#include <scape/detail/optimizer/config.hpp>
#include <scape/layout.hpp>

namespace scape::detail {

//! Plans how many values a step sends. A flush sends everything, and so do the steps of an undamped
//! run before its first mask arrives. A step whose mask was loaded from a checkpoint sends what
//! that mask selects. All other steps follow the density and the sparsity warm-up. The layout and
//! the config must outlive this object.
class density_schedule {
 public:
  density_schedule(layout const& l, step_config const& config)
      : layout_(&l), options_(&config.options), dense_until_(config.dense_calls()) {}

  SCAPE_NOINLINE void plan(std::int64_t call, send_plan& result) const {
    auto const loaded = call - loaded_from_;
    if (call < dense_until_ || flushes(call)) {
      layout_->plan(1, 0, result);
    } else if (call >= options_->lag && loaded < std::ssize(loaded_)) {
      result = loaded_[at(loaded)];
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
  std::int64_t dense_until_;
  std::int64_t flush_ = -1;
  std::int64_t loaded_from_ = 0;
  std::vector<send_plan> loaded_;
};

}  // namespace scape::detail
