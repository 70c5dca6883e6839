// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! lagged_mask_allgather with a cuda_context. Buffers are device memory. Calls enqueue their work
//! on ctx.stream, outside of any NCCL group, and can be captured into a graph. The bits of a mask
//! are checked on the device: see scape::synchronize.

#include <scape/detail/cuda/mask_codec.cuh>
#include <scape/detail/cuda/mask_index.cuh>
#include <scape/lagged_mask_allgather.hpp>
#include <scape/synchronize.cuh>
