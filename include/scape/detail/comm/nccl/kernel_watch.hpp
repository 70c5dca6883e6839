// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Warns if delayed steps keep NCCL's kernels on the GPU for much of the time, where they slow the
//! model's.

#include <cuda_runtime_api.h>

#include <cmath>
#include <memory>
#include <string>
#include <type_traits>

#include <scape/context/cuda.hpp>
#include <scape/detail/base/warning.hpp>
#include <scape/detail/comm/nccl/support.hpp>
#include <scape/error.hpp>

namespace scape::detail {

//! Times one tail at a time, the part of a delayed step that runs in the background. It reads the
//! time in a later step, once the device has got there, so it never waits. CUDA's errors are left
//! for the step's own calls to report.
class nccl_kernel_watch {
 public:
  //! A tail is long if it takes both this time and this fraction of its step.
  static constexpr float long_milliseconds = 100, long_fraction = 0.25F;
  //! The warning needs this many long tails in a row, so that a flush or a late rank gives none.
  static constexpr int long_tails = 3;

  void begin_tail(caller who, cudaStream_t stream) {
    if (stage_ == stage::recorded && state_of(cudaEventQuery, next_.get()) == cudaSuccess) {
      stage_ = stage::idle;
      note(who, milliseconds(begin_, end_), milliseconds(begin_, next_));
    }
    if (stage_ == stage::idle) {
      record(begin_, stream, stage::in_tail);
    } else if (stage_ == stage::after_tail) {
      record(next_, stream, stage::recorded);
    }
  }
  void end_tail(cudaStream_t stream) noexcept {
    if (stage_ == stage::in_tail) record(end_, stream, stage::after_tail);
  }

  //! Takes the milliseconds of a tail, and those from its start to the next one's.
  void note(caller who, float tail, float step) {
    bool const is_long = tail >= long_milliseconds && tail >= long_fraction * step;
    in_a_row_ = is_long ? in_a_row_ + 1 : 0;
    if (in_a_row_ != long_tails) return;
    stage_ = stage::off;
    warn(who, "a delayed step's transfers over NCCL take " + std::to_string(std::lround(tail)) +
                  " ms of a step of " + std::to_string(std::lround(step)) +
                  " ms. NCCL's kernel holds multiprocessors meanwhile, which can halve the speed "
                  "of the model's matmuls. host_staged_communicator avoids that: see "
                  "docs/transports.md");
  }

 private:
  enum class stage : unsigned char { idle, in_tail, after_tail, recorded, off };
  struct release {
    void operator()(cudaEvent_t event) const noexcept { cudaEventDestroy(event); }
  };
  using event = std::unique_ptr<std::remove_pointer_t<cudaEvent_t>, release>;

  static event make_event() noexcept {
    cudaEvent_t made = nullptr;
    return event(cudaEventCreate(&made) == cudaSuccess ? made : nullptr);
  }
  static float milliseconds(event const& from, event const& to) noexcept {
    relaxed_capture const relaxed;
    float elapsed = 0;
    return cudaEventElapsedTime(&elapsed, from.get(), to.get()) == cudaSuccess ? elapsed : 0;
  }
  void record(event const& which, cudaStream_t stream, stage then) noexcept {
    stage_ = which && cudaEventRecord(which.get(), stream) == cudaSuccess ? then : stage::off;
  }

  event begin_ = make_event(), end_ = make_event(), next_ = make_event();
  stage stage_ = stage::idle;
  int in_a_row_ = 0;
};

}  // namespace scape::detail
