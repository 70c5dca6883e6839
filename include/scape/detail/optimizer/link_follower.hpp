// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What an optimizer with options.least_density keeps in order to choose its densities.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <functional>

#include <scape/detail/optimizer/config.hpp>
#include <scape/detail/optimizer/density_control.hpp>
#include <scape/detail/optimizer/density_schedule.hpp>
#include <scape/detail/optimizer/posted_rows.hpp>

namespace scape::detail {

template <class Context>
class link_follower {
 public:
  link_follower(step_config const& config, int ranks_per_node)
      : times(2, ranks_per_node, link_lag),
        fresh_(config.densities(), config.options.delay > 0),
        controller_(fresh_) {}

  //! Forgets the link. All ranks do so in the same step, whatever they had measured.
  void restart() noexcept {
    times.forget();
    controller_ = fresh_;
  }
  //! Chooses the density of the step after `call`. For `wait` see posted_rows::read().
  template <class Wait>
  void choose(std::int64_t call, chosen_densities& chosen, Wait const& wait) {
    auto const step = call - link_lag - 1;
    if (auto const rows = times.read(step + 1, wait); !rows.empty() && step >= 0) {
      // A node waits for the part that takes longest.
      link_sample sample{.density = chosen.of(step)};
      for (std::size_t i = 0; i < rows.size(); i += times.stride()) {
        sample.transfer = std::max(sample.transfer, rows[i]);
        sample.compute = std::max(sample.compute, rows[i + 1]);
      }
      if (simulate) simulate(step, sample);
      controller_.add(sample);
    }
    chosen.choose(call + 1, controller_.density());
  }

  //! Each local rank's link_times of the step before the one that posts them.
  posted_rows<Context> times;
  //! Tests set it to replace a step's measured times.
  std::function<void(std::int64_t step, link_sample&)> simulate;

 private:
  density_controller fresh_, controller_;
};

}  // namespace scape::detail
