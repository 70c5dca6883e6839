// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The 1F1B schedule of one pipeline stage: asynchronous (PACI, arXiv 2606.07881) or with a flush.
//! It is host-side bookkeeping, without a model, a communicator or a clock.
//!
//!     scape::stage_schedule schedule({.stages = 8, .stage = 2, .window = 4, .micro_batches = 64});
//!     while (!schedule.finished()) {
//!       switch (schedule.next(activation_is_here(), gradient_is_here())) {
//!         case scape::stage_action::forward:  forward(schedule.forward());    break;
//!         case scape::stage_action::backward: accumulate(schedule.backward()); break;
//!         case scape::stage_action::step:     schedule.step(optimizer_step()); break;
//!         case scape::stage_action::wait:     receive();                       break;
//!       }
//!     }
//!
//! Micro-batches pass through every stage in order. A stage keeps one copy of its weights (no
//! weight stashing), accumulates gradients over `window` backward passes, and then takes an
//! optimizer step. The weight version is the number of steps applied. For back-pressure, a forward
//! pass is admitted only while fewer than limit() = stages - stage micro-batches are in flight,
//! which bounds activation memory. If both passes are possible, the backward pass goes first.
//!
//! Without a flush, nothing else delays a stage; window 1 is plain asynchronous 1F1B. At most
//! limit() - 1 other backward passes lie between a micro-batch's forward and backward pass, so the
//! weight version advances by at most ceil((limit() - 1) / window) between them, whatever the
//! stages' speeds. This is the drift. The bound is tight: rounding down would be wrong.
//!
//! With a flush (synchronous 1F1B), a window's forward passes wait for the previous window's step.
//! There is no drift, but pipeline bubbles limit utilization to window / (window + stages - 1).
//!
//! Data-parallel replicas of a stage step after the same backward passes, so the step may be a
//! collective, such as sparse_optimizer::step on the stage's communicator.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include <scape/error.hpp>

namespace scape {

struct stage_schedule_options {
  int stages = 1;
  int stage = 0;                   //!< this stage's index, counted from 0
  std::int64_t window = 1;         //!< gradient accumulation: backward passes per optimizer step
  std::int64_t micro_batches = 1;  //!< total for the whole run; must be a multiple of `window`
  bool flush = false;              //!< drain the pipeline before every step
};

enum class stage_action : std::uint8_t {
  wait,  //!< wait for an activation or a gradient; also returned after the schedule has finished
  forward,
  backward,
  step
};

class stage_schedule {
 public:
  struct backward_pass {
    std::int64_t micro_batch;
    std::int64_t drift;  //!< steps applied since this micro-batch's forward pass
  };

  //! Throws argument_error for invalid options. Only the constructor and errors allocate.
  explicit stage_schedule(stage_schedule_options const& options) : o_(checked(options)) {
    forward_versions_.resize(static_cast<std::size_t>(limit()));
  }

  //! The next action, given whether the next forward pass's activation and the next backward pass's
  //! gradient have arrived. The first stage always has its activation, the last its gradient.
  [[nodiscard]] stage_action next(bool activation, bool gradient) const noexcept {
    if (step_is_due()) return stage_action::step;
    if (gradient && admits_backward()) return stage_action::backward;
    return activation && admits_forward() ? stage_action::forward : stage_action::wait;
  }

  [[nodiscard]] bool step_is_due() const noexcept { return in_window_ == o_.window; }
  [[nodiscard]] bool admits_backward() const noexcept { return !step_is_due() && in_flight() > 0; }
  [[nodiscard]] bool admits_forward() const noexcept {
    bool const held = o_.flush && forwards_ - windows() * o_.window == o_.window;
    return !step_is_due() && !held && in_flight() < limit() && forwards_ < o_.micro_batches;
  }
  [[nodiscard]] bool finished() const noexcept {
    return backwards_ == o_.micro_batches && !step_is_due();
  }

  //! Records a forward pass and returns its micro-batch, counted from 0. Throws argument_error, and
  //! changes nothing, unless admits_forward().
  std::int64_t forward() {
    detail::expect(admits_forward(), "stage_schedule::forward", [this] {
      return "this pass is not admitted, with " + std::to_string(in_flight()) + " of at most " +
             std::to_string(limit()) + " micro-batches in flight after " + progress();
    });
    forward_versions_[slot(forwards_)] = version_;
    peak_in_flight_ = std::max(peak_in_flight_, in_flight() + 1);
    return forwards_++;
  }

  //! Records a backward pass. Throws argument_error, and changes nothing, unless admits_backward().
  backward_pass backward() {
    detail::expect(admits_backward(), "stage_schedule::backward", [this] {
      return "this pass is not admitted, with " + std::to_string(in_flight()) +
             " micro-batches in flight after " + progress();
    });
    backward_pass const pass{backwards_, version_ - forward_versions_[slot(backwards_)]};
    max_drift_ = std::max(max_drift_, pass.drift);
    ++backwards_;
    ++in_window_;
    return pass;
  }

  //! Records an optimizer step, which ends the accumulation window. Pass `applied` = false for a
  //! step that was skipped after a non-finite gradient; the weight version then does not advance.
  //! Throws argument_error, and changes nothing, unless step_is_due().
  void step(bool applied = true) {
    detail::expect(step_is_due(), "stage_schedule::step", [this] {
      return "the window has " + std::to_string(in_window_) + " of " + std::to_string(o_.window) +
             " backwards after " + progress();
    });
    in_window_ = 0;
    ++(applied ? version_ : skipped_);
  }

  //! The most micro-batches in flight at this stage: PACI's N + 1 - i.
  [[nodiscard]] std::int64_t limit() const noexcept { return o_.stages - o_.stage; }
  //! The most optimizer steps that can fall between a micro-batch's forward and backward pass at
  //! this stage.
  [[nodiscard]] std::int64_t drift_bound() const noexcept {
    return o_.flush || limit() == 1 ? 0 : 1 + (limit() - 2) / o_.window;
  }
  //! Which of limit() activation buffers a micro-batch owns from its forward to its backward pass.
  [[nodiscard]] std::size_t slot(std::int64_t micro_batch) const noexcept {
    return static_cast<std::size_t>(micro_batch % limit());
  }

  [[nodiscard]] std::int64_t forwards() const noexcept { return forwards_; }
  [[nodiscard]] std::int64_t backwards() const noexcept { return backwards_; }
  [[nodiscard]] std::int64_t in_flight() const noexcept { return forwards_ - backwards_; }
  [[nodiscard]] std::int64_t version() const noexcept { return version_; }
  [[nodiscard]] std::int64_t skipped() const noexcept { return skipped_; }
  [[nodiscard]] std::int64_t windows() const noexcept { return version_ + skipped_; }
  [[nodiscard]] std::int64_t peak_in_flight() const noexcept { return peak_in_flight_; }
  [[nodiscard]] std::int64_t max_drift() const noexcept { return max_drift_; }
  [[nodiscard]] stage_schedule_options const& options() const noexcept { return o_; }

 private:
  static stage_schedule_options checked(stage_schedule_options const& o) {
    std::string_view const op = "stage_schedule";
    detail::expect(o.stages >= 1, op, [&] {
      return "the number of stages is " + std::to_string(o.stages) + ", expected at least 1";
    });
    detail::expect(o.stage >= 0 && o.stage < o.stages, op, [&] {
      return "stage " + std::to_string(o.stage) + " is not one of " + std::to_string(o.stages);
    });
    detail::expect(o.window >= 1, op, [&] {
      return "the window is " + std::to_string(o.window) + ", expected at least 1";
    });
    detail::expect(o.micro_batches >= 0 && o.micro_batches % o.window == 0, op, [&] {
      return "the number of micro-batches is " + std::to_string(o.micro_batches) +
             ", expected a multiple of the window, " + std::to_string(o.window);
    });
    return o;
  }

  [[nodiscard]] std::string progress() const {
    return std::to_string(forwards_) + " forwards and " + std::to_string(backwards_) +
           " backwards of " + std::to_string(o_.micro_batches);
  }

  stage_schedule_options o_;
  // The weight version that each in-flight micro-batch saw in its forward pass, indexed by slot().
  std::vector<std::int64_t> forward_versions_;
  std::int64_t forwards_ = 0;
  std::int64_t backwards_ = 0;
  std::int64_t in_window_ = 0;
  std::int64_t version_ = 0;
  std::int64_t skipped_ = 0;
  std::int64_t peak_in_flight_ = 0;
  std::int64_t max_drift_ = 0;
};

}  // namespace scape
