// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! single_buffer_moment_rebuild with a cuda_context. Buffers are device memory. Calls enqueue their
//! work on ctx.stream, outside of any NCCL group, and can be captured into a graph. The bits of a
//! mask are checked on the device: see scape::synchronize.

#include <cstddef>

#include <scape/detail/cuda/update.cuh>
#include <scape/single_buffer_moment_rebuild.hpp>
#include <scape/synchronize.cuh>

namespace scape {

//! The same as single_buffer_moment_rebuild_bytes<cuda_context>(layout).
//! @param layout  the schedule's
[[nodiscard]] inline std::size_t single_buffer_moment_rebuild_bytes(layout const& layout) {
  return single_buffer_moment_rebuild_bytes<cuda_context>(layout);
}

}  // namespace scape
