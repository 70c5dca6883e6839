// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What a step with buckets keeps in the context's memory besides step_state, and the small
//! functions that run there.

#include <cstdint>

#include <scape/config.hpp>
#include <scape/detail/update/accumulate.hpp>
#include <scape/detail/update/norm.hpp>
#include <scape/detail/update/staleness.hpp>
#include <scape/detail/update/step_state.hpp>

namespace scape::detail {

struct bucket_facts {
  tensor_norm norms[batch_tensors] = {};  //!< this and the next: of the gradients being added
  gradient_verdict verdicts[batch_tensors] = {};
  bool nonfinite = false;  //!< this rank has dropped a gradient in this step
  bool taken = true;       //!< the step is not skipped
  step_state for_sums =
      {};  //!< of a step that is taken and not clipped: sums come before both are known
};

//! Decides whether gradient i is dropped or clipped, once its norm is known. Several run at once.
struct judge_gradient {
  step_state const* state;
  bucket_facts* facts;
  gradient_verdict* verdicts;
  double most;
  bool skips;
  SCAPE_HOST_DEVICE void operator()(int i) const {
    auto const square = facts->norms[i].square;
    bool const dropped = skips && !state->is_finite_gradient(square);
    auto const clip = clip_to(most, state->gradient_norm(square));
    verdicts[i] = {state->gradient_coefficient(clip), dropped};
    if (dropped) facts->nonfinite = true;
  }
};

//! What a rank tells the others in the step's one small all-gather.
struct step_terms {
  double squared_norm;
  double nonfinite;
};

struct write_terms {
  double const* squares;  //!< of the buckets
  int count;
  bucket_facts* facts;
  step_terms* own;
  SCAPE_HOST_DEVICE void operator()() const {
    add_values{squares, count, &own->squared_norm}();
    own->nonfinite = facts->nonfinite ? 1 : 0;
    facts->nonfinite = false;
  }
};

struct add_terms {
  step_terms const* all;
  int ranks;
  step_state* state;
  SCAPE_HOST_DEVICE void operator()() const {
    state->squared_norm = state->nonfinite = 0;
    for (int r = 0; r < ranks; ++r) {
      state->squared_norm += all[r].squared_norm;
      state->nonfinite += all[r].nonfinite;
    }
  }
};

struct decide_step {
  step_state* state;
  bucket_facts* facts;
  int ranks;
  double max_norm;
  SCAPE_HOST_DEVICE void operator()() const {
    begin_step{state, ranks}();
    facts->taken = !state->skipped;
    if (state->skipped) state->squared_norm = 0;
    clip{state, max_norm}();
    end_step{state}();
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

//! Copies a bucket's words out of every rank's block of the mask that travels.
struct bucket_mask_word {
  mask_word const* travelling;
  std::int64_t stride;
  std::int64_t const* first;  //!< by rank: the bucket's first word in a block
  std::int64_t const* last;
  mask_word* mask;
  std::int64_t words;  //!< of each shard of `mask`
  SCAPE_HOST_DEVICE void operator()(std::int64_t i) const noexcept {
    auto const rank = i / words, w = first[rank] + i % words;
    mask[i] = w < last[rank] ? travelling[rank * stride + w] : 0;
  }
};

}  // namespace scape::detail
