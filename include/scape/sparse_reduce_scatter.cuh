// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! sparse_reduce_scatter with a cuda_context. Buffers are device memory. Calls enqueue their work
//! on ctx.stream, outside of any NCCL group, and can be captured into a graph. The bits of a mask
//! are checked on the device: see scape::synchronize.

#include <algorithm>
#include <cstddef>
#include <cstdint>

#include <scape/detail/cuda/pack.cuh>
#include <scape/detail/cuda/reduce.cuh>
#include <scape/detail/cuda/unpack.cuh>
#include <scape/sparse_reduce_scatter.hpp>
#include <scape/synchronize.cuh>

namespace scape {

//! Device scratch bytes of any typed collective with up to `values` = plan.total() values. It has a
//! status byte for each rank: for one per shard, or 65536 if that is more.
template <class T>
[[nodiscard]] std::size_t sparse_collective_bytes(layout const& layout, std::int64_t values) {
  workspace_size size = detail::typed_transfer_size<T>(values);
  size.add_bytes(detail::mask_index<cuda_context>::bytes(layout, layout.shards()));
  return size.add<detail::message_status>(std::max(layout.shards(), 1 << 16)).bytes();
}

}  // namespace scape
