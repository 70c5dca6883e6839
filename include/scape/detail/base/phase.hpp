// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Times the phases of a step and names them for profilers.

#include <scape/config.hpp>
#include <scape/detail/base/stopwatch.hpp>

namespace scape::detail {

//! Marks this object's lifetime as a named range on the profiler's timeline. This host version does
//! nothing; cuda/nvtx.cuh specializes it for CUDA.
template <class Context>
struct profiler_range {
  explicit profiler_range(char const*) noexcept {}
};

//! A scoped timer that adds the host's wall-clock time during its lifetime to `milliseconds`.
template <class Context>
class phase {
 public:
  phase(char const* name, double& milliseconds) noexcept
      : range_(name), milliseconds_(&milliseconds) {}
  phase(phase const&) = delete;
  phase& operator=(phase const&) = delete;
  SCAPE_NOINLINE ~phase() { *milliseconds_ += watch_.lap(); }

 private:
  profiler_range<Context> range_;
  double* milliseconds_;
  stopwatch watch_;
};

}  // namespace scape::detail
