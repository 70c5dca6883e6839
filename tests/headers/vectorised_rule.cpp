// SPDX-License-Identifier: Apache-2.0
//! @file
//! The owner's part of a step with RULE, for check_vectorised.sh.

#include <span>

#include <scape/optim/adams.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/single_buffer_moment_rebuild.hpp>

void rebuild(scape::host_context const& ctx, scape::rebuild_schedule<scape::host_context>& schedule,
             std::span<scape::mask_word const> mask, std::span<float const> sums,
             scape::moment_state const& state, std::span<float const> gradient,
             std::span<float> weights) {
  scape::single_buffer_moment_rebuild<scape::RULE>(ctx, schedule, mask, sums, state, gradient,
                                                   weights);
}
