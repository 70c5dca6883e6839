// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What add_gradient() keeps in the context's memory besides step_state, and the small functions
//! that a step runs there.

#include <cstdint>

#include <scape/config.hpp>
#include <scape/detail/update/accumulate.hpp>
#include <scape/detail/update/norm.hpp>
#include <scape/detail/update/staleness.hpp>
#include <scape/detail/update/step_state.hpp>

namespace scape::detail {

struct bucket_scalars {
  tensor_norm norms[batch_tensors] = {};  //!< this and the next: of the gradients being added
  gradient_verdict verdicts[batch_tensors] = {};
  bool nonfinite = false;  //!< this rank has dropped a gradient in this step
  //! The state of a step that is taken and not clipped: the sums come before both are known.
  step_state for_sums = {};
};

//! Decides whether gradient i is dropped or clipped, once its norm is known. Several run at once.
struct clip_or_drop {
  step_state const* state;
  bucket_scalars* scalars;
  gradient_verdict* verdicts;
  double most;
  bool skips;
  SCAPE_HOST_DEVICE void operator()(int i) const {
    auto const square = scalars->norms[i].square;
    bool const dropped = (skips || state->broken) && !state->is_finite_gradient(square);
    auto const clip = clip_to(most, state->gradient_norm(square));
    verdicts[i] = {state->gradient_coefficient(clip), dropped};
    if (dropped) scalars->nonfinite = true;
  }
};

//! Writes this rank's two partial sums: of the squared norm, and of the count of non-finite
//! gradients.
struct write_norm_and_skip {
  double const* squares;  //!< of the buckets
  int count;
  bool* dropped;
  double* own;
  SCAPE_HOST_DEVICE void operator()() const {
    own[0] = 0;
    for (int b = 0; b < count; ++b) own[0] += squares[b];
    own[1] = *dropped ? 1 : 0;
    *dropped = false;
  }
};

//! Skips or clips the step, once the sums over the ranks are in the state.
struct decide_step {
  step_state* state;
  bool skips;  //!< false if step() has decided on that before it sent
  int ranks;
  double max_norm;
  bool counts;
  SCAPE_HOST_DEVICE void operator()() const {
    if (skips) {
      begin_step{state, ranks}();
      state->stands = !state->skipped || state->unsent || state->broken;
      if (state->skipped) state->squared_norm = 0;
    }
    if (max_norm == 0) state->squared_norm = 0;
    clip{state, max_norm}();
    if (counts) end_step{state}();
  }
};

//! Frees the trainer's side of the state for the next gradient: see delay_state::trainer_state.
struct hand_over_step {
  step_state* state;
  step_state* trainer_state;
  bucket_scalars* scalars;  //!< null for step()
  SCAPE_HOST_DEVICE void operator()() const {
    ++trainer_state->steps;
    state->dropped = state->unsent = scalars == nullptr && state->skipped;
    if (scalars == nullptr) return;
    state->dropped = scalars->nonfinite;
    scalars->nonfinite = false;
  }
};

struct show_outcome {
  step_state const* state;
  step_state* trainer_state;
  std::int64_t calls;
  SCAPE_HOST_DEVICE void operator()() const {
    trainer_state->skipped = state->skipped;
    trainer_state->skipped_steps = state->skipped_steps;
    trainer_state->steps = calls - state->skipped_steps;
    trainer_state->squared_norm = state->squared_norm;
    trainer_state->clip_factor = state->clip_factor;
  }
};

//! Counts a step in the ages, or with -1 takes that back. The largest age stays.
struct change_age {
  std::uint16_t* age;
  int by;
  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE void operator()(std::int64_t i) const noexcept {
    age[i] = static_cast<std::uint16_t>(age[i] + (age[i] == largest_age ? 0 : by));
  }
};

//! Copies a bucket's words out of every rank's block of a global mask.
struct bucket_mask_word {
  mask_word const* global;
  std::int64_t stride;
  std::int64_t const* first;  //!< by rank: the bucket's first word in a block
  std::int64_t const* last;
  mask_word* mask;
  std::int64_t words;  //!< of each shard of `mask`
  SCAPE_HOST_DEVICE void operator()(std::int64_t i) const noexcept { copy(i / words, i); }
  //! Without a division per word.
  void run_range(std::int64_t i, std::int64_t end) const noexcept {
    while (i < end) {
      for (auto const rank = i / words; i < end && i < (rank + 1) * words; ++i) copy(rank, i);
    }
  }
  SCAPE_HOST_DEVICE void copy(std::int64_t rank, std::int64_t i) const noexcept {
    auto const w = first[rank] + i - rank * words;
    mask[i] = w < last[rank] ? global[rank * stride + w] : 0;
  }
};

}  // namespace scape::detail
