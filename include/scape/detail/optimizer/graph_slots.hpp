// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Counts an optimizer's calls, also while they are captured into CUDA graphs.

#include <cstdint>
#include <utility>

namespace scape::detail {

//! A step's graph depends on its slot in the ring of masks, so there is one graph per slot.
class graph_slots {
 public:
  explicit graph_slots(std::int64_t slots) noexcept : slots_(slots) {}

  [[nodiscard]] std::int64_t calls() const noexcept { return calls_; }
  [[nodiscard]] std::int64_t size() const noexcept { return slots_; }
  [[nodiscard]] std::int64_t next() const noexcept { return calls_ % slots_; }
  //! Whether a step was taken since construction or resume().
  [[nodiscard]] bool started() const noexcept { return started_; }

  //! Captured steps count only until every slot has its graph, since none of them has run.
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
