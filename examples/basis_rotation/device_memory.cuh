// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The memory of sparse_matrix_optimizer on CUDA, and the copies to and from its host side.

#include <cuda_runtime.h>

#include <cstddef>
#include <map>
#include <scape/scape.cuh>
#include <span>
#include <type_traits>
#include <vector>

#include "support/device.cuh"

namespace basis_rotation {

class device_memory {
 public:
  template <class T>
  using vector = thrust::device_vector<T>;

  //! Waits for the stream and returns a host copy, valid until the next download from there.
  template <class Comm, class T>
  std::span<T const> download(scape::cuda_context const& ctx, Comm& comm,
                              std::span<T const> values) {
    scape::synchronize(ctx, comm);  // with a timeout, which a copy to pageable memory lacks
    auto& mirror = mirrors_[values.data()];
    mirror.resize(values.size_bytes());
    copy(ctx, mirror.data(), values.data(), values.size_bytes());
    return {reinterpret_cast<T const*>(mirror.data()), values.size()};
  }
  //! Waits for the stream, so no collective may be pending on it.
  template <class T>
  void upload(scape::cuda_context const& ctx, std::span<T> to,
              std::span<std::type_identity_t<T> const> from) {
    copy(ctx, to.data(), from.data(), from.size_bytes());
  }

 private:
  static void copy(scape::cuda_context const& ctx, void* to, void const* from, std::size_t bytes) {
    if (bytes == 0) return;
    support::check_cuda(cudaMemcpyAsync(to, from, bytes, cudaMemcpyDefault, ctx.stream),
                        "cudaMemcpyAsync");
    support::check_cuda(cudaStreamSynchronize(ctx.stream), "cudaStreamSynchronize");
  }

  std::map<void const*, std::vector<std::byte>> mirrors_;
};

}  // namespace basis_rotation
