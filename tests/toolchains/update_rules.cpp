// SPDX-License-Identifier: Apache-2.0
//! @file
//! Instantiates the inner loop of every update rule. This file only has to compile with
//! optimization, because GCC 12's vectorizer for SVE crashes on some ways to write these loops.

#include <tuple>

#include <scape/detail/host/update.hpp>
#include <scape/optim/adams.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/published_adams.hpp>
#include <scape/scape.hpp>  // Every header must compile without a warning.

auto update_loops() {
  using scape::detail::update_run;
  return std::tuple(&update_run<scape::adamw>, &update_run<scape::adams>,
                    &update_run<scape::published_adams>);
}
