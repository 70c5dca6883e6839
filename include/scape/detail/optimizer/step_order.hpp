// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Which step an optimizer is in, and which of its phases may come next:
//!
//!     step()           idle -> exchange -> update -> idle
//!     add_gradient()   idle -> accumulate -> update -> select -> idle
//!
//! A delayed step returns to idle instead of entering update, which runs in the background.

#include <cstdint>
#include <utility>

#include <scape/error.hpp>

namespace scape::detail {

enum class step_phase : std::uint8_t {
  idle,        //!< between two steps
  accumulate,  //!< add_gradient() has begun a step
  exchange,    //!< check() has begun a step
  update,
  select,
  //! A step has failed, and only save(), load() and regroup() are allowed. This value is also set
  //! while a phase runs, so that an exception leaves the optimizer marked as failed.
  failed,
};

class step_order {
 public:
  [[nodiscard]] bool is_at(step_phase phase) const noexcept { return next_ == phase; }
  SCAPE_NOINLINE void expect_next(caller op, step_phase phase) const {
    expect(next_ != step_phase::failed, op,
           "an earlier step failed half-way, or the state has moved to another optimizer; regroup, "
           "or go on from a saved state");
    expect(next_ != step_phase::accumulate || phase != step_phase::idle, op,
           "gradients were added and may be sent already; finish the step first");
    expect(next_ == phase, op, "a step is check(), reduce() and update(), in this order");
  }

  //! Begins a phase. The step counts as failed until the phase's end_...() is called.
  void begin(caller op, step_phase phase) {
    expect_next(op, phase);
    fail();
  }
  //! Begins to add gradients, and returns whether they are the step's first.
  [[nodiscard]] bool begin_adding() noexcept {
    return std::exchange(next_, step_phase::failed) == step_phase::idle;
  }
  void end_adding() noexcept { next_ = step_phase::accumulate; }
  void end_check() noexcept { next_ = step_phase::exchange; }
  void end_exchange() noexcept { next_ = step_phase::update; }
  void end_update() noexcept { next_ = step_phase::select; }
  void end_step() noexcept { next_ = step_phase::idle; }

  void fail() noexcept { next_ = step_phase::failed; }
  //! Clears a failure, after a load or a regrouping has restored a complete state.
  void recover() noexcept { next_ = step_phase::idle; }
  //! Calls f. If it throws, the step has failed.
  template <class F>
  void guarded(F const& f) {
    auto const before = std::exchange(next_, step_phase::failed);
    f();
    next_ = before;
  }

 private:
  step_phase next_ = step_phase::idle;
};

//! Counts an optimizer's calls, also while they are captured into CUDA graphs.
//! A step's graph depends on its slot in the ring of masks, so there is one graph per slot.
class graph_slots {
 public:
  explicit graph_slots(std::int64_t slots) noexcept : slots_(slots) {}

  [[nodiscard]] std::int64_t calls() const noexcept { return calls_; }
  [[nodiscard]] std::int64_t size() const noexcept { return slots_; }
  [[nodiscard]] std::int64_t next() const noexcept { return calls_ % slots_; }
  //! Whether a step was taken since construction or resume().
  [[nodiscard]] bool started() const noexcept { return started_; }

  //! Counts a step. Capturing a step into a CUDA graph does not run it, so the captured steps are
  //! subtracted again once every slot has its graph.
  void count_step(bool captured) noexcept {
    ++calls_;
    started_ = true;
    if (captured && ++captured_ == slots_) calls_ -= std::exchange(captured_, 0);
  }
  void count_replay() noexcept { ++calls_; }
  void resume(std::int64_t calls) noexcept {
    calls_ = calls;
    started_ = false;
  }

 private:
  std::int64_t slots_;
  std::int64_t calls_ = 0;
  std::int64_t captured_ = 0;
  bool started_ = false;
};

}  // namespace scape::detail
