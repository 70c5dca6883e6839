// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The scalars that add_gradient() keeps in the context's memory in addition to step_state, and the
//! small function objects that a step runs on them, as kernels on CUDA.

#include <cstdint>

#include <scape/config.hpp>
#include <scape/detail/arithmetic/accumulate.hpp>
#include <scape/detail/arithmetic/norm.hpp>
#include <scape/detail/arithmetic/staleness.hpp>
#include <scape/detail/arithmetic/step_state.hpp>

namespace scape::detail {

struct bucket_scalars {
  //! The norms of the batch of gradients being added. `verdicts` says how each is scaled or
  //! dropped.
  tensor_norm norms[batch_tensors] = {};
  gradient_verdict verdicts[batch_tensors] = {};
  //! Whether this rank dropped a gradient with an Inf or a NaN in this step.
  bool nonfinite = false;
  //! The squared norms of this step's gradients before clipping. Each place in a batch has its own
  //! sum, because a batch is measured concurrently.
  double squares[batch_tensors] = {};
  int micro_batches = 0;
  //! A step_state that assumes no skip and no clipping. The received messages are summed with it,
  //! because both decisions are made only afterwards.
  step_state for_sums = {};

  //! Sums up the step's gradients for the other ranks, and starts over for the next step.
  [[nodiscard]] SCAPE_HOST_DEVICE own_check take_check() {
    double sum = 0;
    for (auto const square : squares) sum += square;
    auto const check = own_check::of(!nonfinite, std::sqrt(sum), micro_batches);
    for (auto& square : squares) square = 0;
    micro_batches = 0;
    nonfinite = false;
    return check;
  }
};

//! Decides from its norm whether gradient i is dropped or clipped. Calls for different gradients
//! may run concurrently.
struct clip_or_drop {
  step_state const* state;
  bucket_scalars* scalars;
  gradient_verdict* verdicts;
  double most;
  bool skips;
  int micro_batches;  //!< The most gradients that a tensor of the batch has had in this step.
  span_input inputs[batch_tensors] = {};
  SCAPE_HOST_DEVICE void operator()(int i) const {
    auto const square = scalars->norms[i].square;
    bool const is_update = inputs[i] == span_input::update;
    bool const finite =
        state->is_finite_gradient(square) && (!is_update || is_finite_update(square));
    bool const dropped = (skips || state->broken) && !finite;
    auto const norm = is_update ? 0 : state->gradient_norm(square);
    verdicts[i] = {
        is_update ? state->update_coefficient() : state->gradient_coefficient(clip_to(most, norm)),
        dropped};
    if (dropped) scalars->nonfinite = true;
    if (!dropped) scalars->squares[i] += norm * norm;
    if (i == 0 && micro_batches > scalars->micro_batches) scalars->micro_batches = micro_batches;
  }
};

//! Writes this rank's partial sum of the mean gradient's squared norm, and its own_check.
struct write_norm_and_skip {
  double const* squares;  //!< the squared norm of each bucket
  int count;
  step_state* state;
  bucket_scalars* scalars;  //!< Null in a delayed step, whose check is in `state`.
  double* own;
  SCAPE_HOST_DEVICE void operator()() const {
    own[0] = 0;
    for (int b = 0; b < count; ++b) own[0] += squares[b];
    if (scalars != nullptr) state->drift.take_fingerprint(state->calls());
    state->write_check(scalars != nullptr ? scalars->take_check() : state->own, own + 1);
  }
};

//! Decides whether the step is skipped, and computes its clip factor. `state` must already hold the
//! squared norm and the non-finite count, summed over the ranks.
struct decide_step {
  step_state* state;
  //! Whether to make the skip decision here. It is false if step() made it before sending.
  bool skips;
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

//! Moves this rank's own_check into the delayed step's state, and advances the trainer's step
//! count, so that the trainer can add the next gradient. See delay_state::trainer_state.
struct hand_over_step {
  step_state* state;
  step_state* trainer_state;
  bucket_scalars* scalars;  //!< null for an optimizer without buckets
  group_arguments* groups;  //!< the step's copy of the learning rates and weight decays
  SCAPE_HOST_DEVICE void operator()() const {
    ++trainer_state->steps;
    if (trainer_state->broken) state->broken = true;  // A collective within the node has failed.
    state->drift.take_fingerprint(state->calls(), groups);
    state->unsent = scalars == nullptr && state->skipped;
    state->own = scalars != nullptr ? scalars->take_check()
                                    : own_check::of(!state->unsent, state->own_norm, 1);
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

//! Adds `by` to the staleness of coordinate i: 1 counts a step, and -1 undoes that. A staleness
//! that has saturated at largest_age does not change.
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
  std::int64_t const* first;  //!< For each rank, the bucket's first word in that rank's block.
  std::int64_t const* last;
  mask_word* mask;
  std::int64_t words;  //!< The number of words per shard in `mask`.
  SCAPE_HOST_DEVICE void operator()(std::int64_t i) const noexcept { copy(i / words, i); }
  //! Copies the words [i, end) on the host, without the division that operator() needs per word.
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
