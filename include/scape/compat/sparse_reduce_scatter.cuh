// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The scratch size of the typed collectives on CUDA.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <algorithm>
#include <cstddef>
#include <cstdint>

#include <scape/compat/sparse_reduce_scatter.hpp>
#include <scape/sparse_reduce_scatter.cuh>

namespace scape {

//! Device scratch bytes of any typed collective with up to `values` = plan.total() values. It has a
//! status byte and two seals for each rank: for one per shard, or 65536 if that is more.
template <class T>
SCAPE_DEPRECATED("use sparse_reduce_scatter_bytes and its kin")
[[nodiscard]] std::size_t sparse_collective_bytes(layout const& layout, std::int64_t values) {
  workspace_size size = detail::typed_transfer_size<T>(values);
  size.add_bytes(detail::mask_index<cuda_context>::bytes(layout, layout.shards()));
  std::int64_t const ranks = std::max(layout.shards(), 1 << 16);
  return size.add<detail::message_status>(ranks).add<detail::seal>(2 * ranks).bytes();
}

}  // namespace scape
