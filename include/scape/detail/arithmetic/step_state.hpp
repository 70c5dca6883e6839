// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What an optimizer knows of its steps, in the memory of its context, so that no step on a stream
//! waits for the host; and the little functions that change it, run by one thread there.

#include <cmath>
#include <cstdint>
#include <cstring>

#include <scape/config.hpp>
#include <scape/detail/arithmetic/averaged_updates.hpp>
#include <scape/detail/arithmetic/drift.hpp>
#include <scape/detail/arithmetic/step_clock.hpp>
#include <scape/detail/base/seal.hpp>
#include <scape/update_rule.hpp>
#include <scape/wire.hpp>

namespace scape::detail {

//! What a gradient's norm has decided.
struct gradient_verdict {
  float coefficient = 0;  //!< of the gradient in the residual
  bool dropped = false;   //!< nothing is written
};

//! What a rank tells the others about its own gradient, in the place of one double: whether it is
//! finite, and its norm before clipping. The two norms differ if micro-batches were measured apart.
//! Only a binding reads the norms, so an optimizer with a drift check sends a drift_record instead.
struct own_check {
  float least = 0;  //!< The norm if the micro-batches are uncorrelated.
  float most = 0;   //!< The norm if they are equal. It is negative after an Inf or a NaN.

  //! `norm` is the root of the sum of the micro-batches' squared norms.
  [[nodiscard]] SCAPE_HOST_DEVICE static own_check of(bool finite, double norm, int micro_batches) {
    if (!finite) return {0, -1};
    return {bounded(norm), bounded(norm * std::sqrt(static_cast<double>(micro_batches)))};
  }
  [[nodiscard]] SCAPE_HOST_DEVICE static own_check read(double const* slot) {
    float values[2];
    memcpy(values, slot, sizeof(values));
    return {values[0], values[1]};
  }
  SCAPE_HOST_DEVICE void write(double* slot) const {
    float const values[2] = {least, most};
    memcpy(slot, values, sizeof(values));
  }

 private:
  [[nodiscard]] SCAPE_HOST_DEVICE static float bounded(double norm) {
    return static_cast<float>(is_finite(norm) && norm < 0x1p127 ? norm : 0x1p127);
  }
};

struct step_state {
  rule_scalars scalars;
  std::int64_t steps = 0;  //!< taken
  std::int64_t skipped_steps = 0;
  double nonfinite = 0;     //!< ranks whose gradient has an Inf or a NaN
  double squared_norm = 0;  //!< of the mean gradient
  //! The range of the dense mean gradient's squared norm, from the ranks' own norms before
  //! clipping. The least holds for uncorrelated ranks. A binding sums these and squared_norm as one
  //! array.
  double least_square = 0, most_square = 0;
  double clip_factor = 1;
  float divisor = 1;      //!< of the gradient handed in
  float own_clip = 1;     //!< of this rank's gradient, by bound_gradient
  float coefficient = 0;  //!< of the gradient in the sum: (1 - beta1) own_clip / divisor
  float mean = 1;         //!< of the sums over the ranks in what the rule gets: clip factor / P
  bool skipped = false;   //!< this step changes nothing
  bool bias_correction = true;
  double own_norm = 0;  //!< of this rank's gradient, after the divisor and before clipping
  mutable unsigned finished_blocks = 0;  //!< of the running CUDA norm kernel; 0 between kernels
  std::int64_t skipped_in_a_row = 0;
  std::int64_t* notice = nullptr;  //!< where end_step tells the host of a long such row

  // For a step that sends before it knows whether it is skipped.
  bool stands = true;   //!< nothing that this rank has sent or counted is to be taken back
  own_check own = {};   //!< a delayed step: what this rank will tell the others of its gradient
  bool unsent = false;  //!< that gradient had an Inf or a NaN, and so step() has packed nothing

  bool broken = false;  //!< a collective has failed, and the host may not know: see alarm_of()
  //! The coefficient and `skipped` by span_input, for a whole gradient that is added by tensor.
  gradient_verdict verdicts[2] = {};
  double update_square = 0;  //!< The squared norm of the updates in this rank's whole gradient.
  drift_state drift = {};
  step_clock clock = {};

  [[nodiscard]] SCAPE_HOST_DEVICE std::int64_t calls() const { return steps + skipped_steps; }
  //! Writes what this rank tells the others. Call drift.take_fingerprint() first.
  SCAPE_HOST_DEVICE void write_check(own_check const& check, double* slot) const {
    if (!drift.is_on()) return check.write(slot);
    auto const record = drift.record(/*finite=*/check.most >= 0);
    memcpy(slot, &record, sizeof(record));
  }
  [[nodiscard]] SCAPE_HOST_DEVICE float gradient_coefficient(float clip) const {
    return static_cast<float>((1 - static_cast<double>(scalars.beta1)) /
                              static_cast<double>(divisor) * static_cast<double>(clip));
  }
  [[nodiscard]] SCAPE_HOST_DEVICE float update_coefficient() const {
    return static_cast<float>(1 - static_cast<double>(scalars.beta1)) * update_scale;
  }
  [[nodiscard]] SCAPE_HOST_DEVICE double gradient_norm(double square) const {
    return std::sqrt(square) / static_cast<double>(divisor);
  }
  //! Also false for a divisor without an inverse, such as a loss scale that has shrunk to 0.
  [[nodiscard]] SCAPE_HOST_DEVICE bool is_finite_gradient(double square) const {
    return !broken && is_finite(square) && magnitude_bits(1 / divisor) < infinity_bits;
  }
  SCAPE_HOST_DEVICE void set_clip_factor(double factor) {
    clip_factor = factor;
    mean = static_cast<float>(factor) * scalars.own_share;
  }
};

//! After a bad seal, this step and all later ones change no weight or moment. The host learns of it
//! some steps later. `state` is in the context's memory.
[[nodiscard]] inline seal_alarm alarm_of(step_state* state) noexcept {
  return {&state->broken, {&state->skipped, &state->stands}};
}

//! Adds up the ranks' terms in rank order. Each rank has a double for `total`, and then an
//! own_check or a drift_record for `checked`, but no term for a null pointer.
struct add_terms {
  double const* terms = nullptr;
  int ranks = 0;
  double* total = nullptr;
  step_state* checked = nullptr;
  int stride = 1;  //!< from one rank's terms to the next one's

  [[nodiscard]] bool empty() const noexcept { return total == nullptr && checked == nullptr; }
  SCAPE_HOST_NOINLINE SCAPE_HOST_DEVICE void operator()() const {
    if (checked != nullptr) add_checks(terms + (total != nullptr ? 1 : 0));
    if (total == nullptr) return;
    double sum = 0;
    auto const* next = terms;
    for (int r = 0; r < ranks; ++r, next += stride) sum += *next;
    *total = sum;
  }
  SCAPE_HOST_DEVICE void compare_records(double const* next) const {
    auto& drift = checked->drift;
    checked->nonfinite = 0;
    for (int r = 0; r < ranks; ++r, next += stride) {
      drift_record theirs;
      memcpy(&theirs, next, sizeof(theirs));
      checked->nonfinite += theirs.rate < 0 ? 1 : 0;
      if (!checked->broken) drift.compare(theirs, r, drift.local_rank, /*leading=*/r == 0);
    }
  }
  SCAPE_HOST_DEVICE void add_checks(double const* next) const {
    if (checked->drift.is_on()) return compare_records(next);
    double nonfinite = 0, least = 0, most = 0;
    for (int r = 0; r < ranks; ++r, next += stride) {
      auto const own = own_check::read(next);
      nonfinite += own.most < 0 ? 1 : 0;
      least += double{own.least} * double{own.least};
      most += own.most < 0 ? 0 : double{own.most} * double{own.most};
    }
    checked->nonfinite = nonfinite;
    checked->least_square = least / ranks / ranks;
    checked->most_square = most / ranks;
  }
};

struct set_divisor {
  step_state* state;
  float divisor;
  SCAPE_HOST_DEVICE void operator()() const { state->divisor = divisor; }
};

//! Beyond this norm a gradient is clipped even without max_norm. It leaves a factor of 2^32 for the
//! sums over micro-batches, steps and ranks, so that finite gradients never add up to an Inf.
inline constexpr double largest_norm = 0x1p96;

//! Updates are not clipped, so one beyond largest_norm counts as not finite.
[[nodiscard]] SCAPE_HOST_DEVICE inline bool is_finite_update(double square) {
  return is_finite(square) && square <= largest_norm * largest_norm;
}

//! The factor that brings a finite norm down to `most`, or to largest_norm if that is 0.
[[nodiscard]] SCAPE_HOST_DEVICE inline float clip_to(double most, double norm) {
  auto const limit = most > 0 && most < largest_norm ? most : largest_norm;
  return static_cast<float>(is_finite(norm) && norm > limit ? limit / norm : 1.0);
}

//! Replaces the squared norm of this rank's gradient with its own_check, and computes the factor
//! that clips it to `most`, if that is not 0.
struct bound_gradient {
  step_state* state;
  double* square;
  double most;
  SCAPE_HOST_DEVICE void operator()() const {
    bool const finite =
        state->is_finite_gradient(*square) && is_finite_update(state->update_square);
    state->own_norm = state->gradient_norm(*square);
    state->own_clip = clip_to(most, state->own_norm);
    state->drift.take_fingerprint(state->calls());
    state->write_check(own_check::of(finite, state->own_norm, 1), square);
  }
};

struct begin_step {
  step_state* state;
  int ranks;
  SCAPE_HOST_DEVICE void operator()() const {
    auto& s = *state;
    s.skipped = s.nonfinite != 0 || s.broken;
    if (s.bias_correction) s.scalars.correct(s.steps + 1);
    s.coefficient = s.gradient_coefficient(s.own_clip);
    s.verdicts[0] = {s.coefficient, s.skipped};
    s.verdicts[1] = {s.update_coefficient(), s.skipped};
    s.scalars.own_share = static_cast<float>(1.0 / ranks);
    s.set_clip_factor(1);
  }
};

struct clip {
  step_state* state;
  double max_norm;
  SCAPE_HOST_DEVICE void operator()() const {
    if (max_norm == 0) return;
    auto& s = *state;
    auto const norm = std::sqrt(s.squared_norm);
    s.set_clip_factor(norm > max_norm ? max_norm / norm : 1.0);
  }
};

//! A loss scale of 2^32 that is halved after each skipped step needs about half as many.
inline constexpr std::int64_t noticed_skips = 64;

struct end_step {
  step_state* state;
  SCAPE_HOST_DEVICE void operator()() const {
    auto& s = *state;
    if (s.broken) return;
    ++(s.skipped ? s.skipped_steps : s.steps);
    auto const row = s.skipped_in_a_row = s.skipped ? s.skipped_in_a_row + 1 : 0;
    if (row >= noticed_skips && (row & (row - 1)) == 0 && s.notice != nullptr) *s.notice = row;
  }
};

struct do_nothing {
  SCAPE_HOST_DEVICE void operator()() const noexcept {}
};

//! Two of these functions in one launch.
template <class First, class Second>
struct sequence {
  First first;
  Second second;
  SCAPE_HOST_DEVICE void operator()() const {
    first();
    second();
  }
};
template <class First, class Second>
[[nodiscard]] sequence<First, Second> in_order(First const& first, Second const& second) {
  return {first, second};
}

}  // namespace scape::detail
