// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Times an optimizer's steps. The clock is read by the processor that runs the step, so on CUDA by
//! kernels, and the host never waits for it. Each step has three moments:
//!
//!     arrived   the trainer has all gradients, and calls the step
//!     ready     the later of that and of the previous step's end
//!     ended     the weight update has come in; with a delay, the next mask too
//!
//! The ranks' clocks need not agree. A step ends at about the same time on all ranks, so each tells
//! the others how long after that it arrived at the next one. Whoever took longest is late.

#include <chrono>
#include <cstdint>
#include <cstring>

#include <scape/config.hpp>

namespace scape::detail {

[[nodiscard]] SCAPE_HOST_DEVICE inline std::int64_t clock_nanoseconds() noexcept {
#if defined(__CUDA_ARCH__)
  std::int64_t now = 0;
  asm volatile("mov.u64 %0, %%globaltimer;" : "=l"(now));
  return now;
#else
  auto const now = std::chrono::steady_clock::now().time_since_epoch();
  return std::chrono::duration_cast<std::chrono::nanoseconds>(now).count();
#endif
}

//! What a rank tells the others of its times, in milliseconds. It takes the place of one double.
struct rank_times {
  float idle = 0;  //!< From the previous step's end to this step's arrival.
  //! The upper halves of two floats: the previous step's time from ready to ended, and the time
  //! that the trainer has computed since. Both are 0 in a first step.
  std::uint16_t transfer = 0, compute = 0;

  [[nodiscard]] SCAPE_HOST_DEVICE static rank_times read(double const* slot) noexcept {
    rank_times result;
    memcpy(static_cast<void*>(&result), slot, sizeof(result));
    return result;
  }
  [[nodiscard]] SCAPE_HOST_DEVICE static std::uint16_t shortened(float value) noexcept {
    std::uint32_t bits = 0;
    memcpy(&bits, &value, sizeof(bits));
    return static_cast<std::uint16_t>(bits >> 16);
  }
  [[nodiscard]] SCAPE_HOST_DEVICE static float widened(std::uint16_t half) noexcept {
    auto const bits = std::uint32_t{half} << 16;
    float value = 0;
    memcpy(&value, &bits, sizeof(value));
    return value;
  }
};
static_assert(sizeof(rank_times) == sizeof(double));

//! One step's milliseconds, which are equal on all ranks. Both are 0 if they are unknown.
struct link_times {
  //! The shortest of the ranks' transfers. It is the last rank's, which waited for the link alone.
  double transfer = 0;
  double compute = 0;  //!< The slowest rank's, which is what a delay can hide.

  //! Takes the rank_times of all ranks, which lie `stride` doubles apart.
  [[nodiscard]] SCAPE_HOST_DEVICE static link_times of(double const* next, int ranks,
                                                       std::int64_t stride) noexcept {
    link_times result;
    for (int r = 0; r < ranks; ++r, next += stride) {
      auto const theirs = rank_times::read(next);
      double const transfer = rank_times::widened(theirs.transfer);
      double const compute = rank_times::widened(theirs.compute);
      if (r == 0 || transfer < result.transfer) result.transfer = transfer;
      if (r == 0 || compute > result.compute) result.compute = compute;
    }
    return result;
  }
};

//! The times of a step's report: see step_milliseconds.
struct step_times {
  float wait = 0, transfer = 0, late = 0;
  int late_rank = -1;
  double total_wait = 0;
  bool is_link_bound = false;  //!< Whether the link has held up the job for long.
};

//! With a delay, the trainer notes its own moments in a second clock. A moment of 0 is unknown.
struct step_clock {
  std::int64_t arrived = 0, ready = 0, ended = 0;
  std::int64_t resumed = 0;  //!< When the trainer went on computing.
  std::int64_t met = 0;      //!< When a binding's own collectives last let the trainer go.
  std::int64_t held = 0;     //!< How long the backward pass has waited for its mask.
  rank_times own;
  float behind = 0;  //!< The milliseconds by which the last rank arrived after this one.
  step_times running, shown;
  //! The latest steps in a row whose transfers outlasted the compute, and by how much in all.
  std::int64_t overruns = 0;
  double overrun = 0;

  //! A trainer that was held up in its backward pass counts as having arrived that much earlier.
  SCAPE_HOST_DEVICE void arrive(std::int64_t now) noexcept { arrived = now - held; }

  SCAPE_HOST_DEVICE void begin(std::int64_t arrival) noexcept {
    own = {};
    if (ended != 0) {
      own = {between(ended, arrival), rank_times::shortened(between(ready, ended)),
             rank_times::shortened(between(resumed, arrival))};
    }
    ready = arrival > ended ? arrival : ended;
    behind = 0;
    running = {};
  }
  //! Compares the rank_times of all ranks, which lie `stride` doubles apart.
  SCAPE_HOST_DEVICE void compare(double const* next, int ranks, std::int64_t stride) noexcept {
    watch_link(link_times::of(next, ranks, stride));
    float first = 0, last = 0;
    for (int r = 0; r < ranks; ++r, next += stride) {
      auto const theirs = rank_times::read(next);
      if (r == 0 || theirs.idle < first) first = theirs.idle;
      if (r > 0 && theirs.idle <= last) continue;
      last = theirs.idle;
      running.late_rank = r;
    }
    running.late = last - first;
    if (last <= first) running.late_rank = -1;
    behind = last - own.idle;
  }
  //! Completes the step's times. After a delayed step, the trainer has arrived at its next call.
  SCAPE_HOST_DEVICE void show(step_clock const& trainer) noexcept {
    bool const was_hidden = trainer.arrived > ready;
    auto const whole = between(ready, ended);
    auto const released = ended > trainer.met ? ended : trainer.met;
    running.wait = was_hidden ? between(trainer.arrived, released) : whole;
    running.total_wait = shown.total_wait + double{running.wait};
    running.transfer = whole > behind ? whole - behind : 0;
    resumed = was_hidden ? ready : ended;
    shown = running;
  }

 private:
  SCAPE_HOST_DEVICE void watch_link(link_times const& last) noexcept {
    constexpr std::int64_t least_steps = 16;
    constexpr double minute = 60'000, tolerated = 1.1;
    bool const has_overrun = last.transfer > tolerated * last.compute;
    overruns = has_overrun ? overruns + 1 : 0;
    overrun = has_overrun ? overrun + last.transfer - last.compute : 0;
    running.is_link_bound = overruns >= least_steps && overrun >= minute;
  }
  [[nodiscard]] SCAPE_HOST_DEVICE static float between(std::int64_t from, std::int64_t to) {
    return from != 0 && to > from ? static_cast<float>(to - from) / 1e6F : 0;
  }
};

// These function objects run in the context's order. `trainer` is the clock of the trainer's calls,
// which is `clock` itself in an optimizer without a delay.

struct note_arrival {
  step_clock* trainer;
  SCAPE_HOST_DEVICE void operator()() const { trainer->arrive(clock_nanoseconds()); }
};

struct note_meeting {
  step_clock* trainer;
  SCAPE_HOST_DEVICE void operator()() const { trainer->met = clock_nanoseconds(); }
};

//! Runs with a sign of -1 before the backward pass waits, and with 1 afterwards.
struct note_hold {
  step_clock* trainer;
  int sign;
  SCAPE_HOST_DEVICE void operator()() const { trainer->held += sign * clock_nanoseconds(); }
};

//! Does nothing if `trainer` is null, which says that the step's times have begun already.
struct begin_times {
  step_clock* clock;
  step_clock* trainer;
  SCAPE_HOST_DEVICE void operator()() const {
    if (trainer == nullptr) return;
    // A binding may have made this optimizer within the step, after the arrival.
    clock->begin(trainer->arrived != 0 ? trainer->arrived : clock_nanoseconds());
    trainer->held = 0;
  }
};

struct write_times {
  step_clock const* clock;
  double* slot;
  SCAPE_HOST_DEVICE void operator()() const { memcpy(slot, &clock->own, sizeof(double)); }
};

//! Does nothing if `gathered` is null, as it is in a step without a small all-gather.
struct compare_times {
  step_clock* clock;
  double const* gathered;
  int ranks;
  std::int64_t stride;
  SCAPE_HOST_DEVICE void operator()() const {
    if (gathered != nullptr) clock->compare(gathered, ranks, stride);
  }
};

//! Writes link_times as two doubles, which are 0 if `gathered` is null.
struct write_link_times {
  double const* gathered;
  int ranks;
  std::int64_t stride;
  double* to;
  SCAPE_HOST_DEVICE void operator()() const {
    auto const times = link_times::of(gathered, gathered != nullptr ? ranks : 0, stride);
    to[0] = times.transfer;
    to[1] = times.compute;
  }
};

struct end_times {
  step_clock* clock;
  SCAPE_HOST_DEVICE void operator()() const { clock->ended = clock_nanoseconds(); }
};

struct show_times {
  step_clock* clock;
  step_clock* trainer;
  SCAPE_HOST_DEVICE void operator()() const {
    clock->show(*trainer);
    trainer->shown = clock->shown;
  }
};

}  // namespace scape::detail
