// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The tensors of a multi-tensor kernel as its parameter, which a graph captures by value.

#include <cuda_runtime.h>

#include <scape/detail/arithmetic/norm.hpp>

namespace scape::detail::cuda {

//! A batch of tensors for one launch, each with its own consecutive range of thread blocks. Declare
//! the kernel parameter __grid_constant__, so that threads do not copy it.
template <class Entry>
struct tensor_batch {
  int count = 0;
  unsigned first_block[batch_tensors + 1] = {};
  Entry entries[batch_tensors] = {};

  void add(Entry const& entry, unsigned entry_blocks) {
    entries[count] = entry;
    first_block[count + 1] = first_block[count] + entry_blocks;
    ++count;
  }
  [[nodiscard]] unsigned blocks() const { return first_block[count]; }

  struct share {
    int entry;
    unsigned block, blocks;  //!< this block's index among the entry's blocks, and their number
  };
  //! Returns the entry that the calling thread block works on, and the block's position within it.
  [[nodiscard]] __device__ share current() const {
    int low = 0;
    for (int high = count; high - low > 1;) {
      auto const middle = (low + high) / 2;
      (first_block[middle] <= blockIdx.x ? low : high) = middle;
    }
    return {low, blockIdx.x - first_block[low], first_block[low + 1] - first_block[low]};
  }
};

}  // namespace scape::detail::cuda
