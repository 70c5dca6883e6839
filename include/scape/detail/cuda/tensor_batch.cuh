// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The tensors of a multi-tensor kernel as its parameter, which a graph captures by value.

#include <cuda_runtime.h>

#include <scape/detail/update/norm.hpp>

namespace scape::detail::cuda {

//! Each entry has consecutive thread blocks of its own. Declare it __grid_constant__.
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
    unsigned block, blocks;  //!< within the entry
  };
  //! The share of this thread block.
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
