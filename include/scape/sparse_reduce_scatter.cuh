// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! sparse_reduce_scatter with a cuda_context. Buffers are device memory. Calls enqueue their work
//! on ctx.stream, outside of any NCCL group, and can be captured into a graph. The bits of a mask
//! are checked on the device: see scape::synchronize.

#include <scape/detail/cuda/pack.cuh>
#include <scape/detail/cuda/reduce.cuh>
#include <scape/detail/cuda/unpack.cuh>
#include <scape/sparse_reduce_scatter.hpp>
#include <scape/synchronize.cuh>
