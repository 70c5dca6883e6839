// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The memory of sparse_matrix_optimizer on the host; device_memory.cuh has the one for CUDA.

#include <algorithm>
#include <scape/context/host.hpp>
#include <span>
#include <type_traits>
#include <vector>

namespace basis_rotation {

struct host_memory {
  template <class T>
  using vector = std::vector<T>;

  template <class Comm, class T>
  std::span<T const> download(scape::host_context const&, Comm&, std::span<T const> values) {
    return values;
  }
  template <class T>
  void upload(scape::host_context const&, std::span<T> to,
              std::span<std::type_identity_t<T> const> from) {
    std::ranges::copy(from, to.begin());
  }
};

}  // namespace basis_rotation
