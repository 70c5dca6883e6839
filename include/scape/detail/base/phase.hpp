// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Names the phases of a step for profilers.

namespace scape::detail {

//! Marks this object's lifetime as a named range on the profiler's timeline. This host version does
//! nothing; cuda/nvtx.cuh specializes it for CUDA.
template <class Context>
struct phase {
  explicit phase(char const*) noexcept {}
};

}  // namespace scape::detail
