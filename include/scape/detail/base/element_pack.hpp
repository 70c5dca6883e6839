// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Vector loads and stores for code that is written once for host and CUDA.

namespace scape::detail {

//! Neighbours that one instruction loads or stores.
template <class T, int Width>
struct alignas(sizeof(T) * Width) element_pack {
  T values[static_cast<unsigned>(Width)];
};

}  // namespace scape::detail
