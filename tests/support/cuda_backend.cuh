// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Templated test cases on a stream of the current device, with managed memory.

#include <cstddef>
#include <cstdint>
#include <cstdlib>
#include <new>
#include <span>
#include <string_view>
#include <vector>

#include <scape/context/cuda.hpp>
#include <scape/packed_bitmask.cuh>

#include "backend.hpp"

namespace scape::testing {

//! Whether SCAPE_TEST_MEMORY=pinned replaces managed memory, whose page faults are slow when many
//! processes share a device, and which some virtual machines support badly.
inline bool uses_pinned_memory() {
  static char const* const kind = std::getenv("SCAPE_TEST_MEMORY");
  return kind != nullptr && std::string_view(kind) == "pinned";
}

template <class T>
struct managed_allocator {
  using value_type = T;
  managed_allocator() = default;
  template <class U>
  managed_allocator(managed_allocator<U> const&) noexcept {}

  T* allocate(std::size_t n) {
    void* data = nullptr;
    auto const bytes = n == 0 ? 1 : sendable_bytes(n * sizeof(T));
    auto const status =
        uses_pinned_memory() ? cudaMallocHost(&data, bytes) : cudaMallocManaged(&data, bytes);
    if (status != cudaSuccess) throw std::bad_alloc();
    return static_cast<T*>(data);
  }
  void deallocate(T* data, std::size_t) noexcept {
    uses_pinned_memory() ? cudaFreeHost(data) : cudaFree(data);
  }
  friend bool operator==(managed_allocator, managed_allocator) { return true; }
};

struct cuda_backend {
  static constexpr bool cuda = true;
  using context = cuda_context;
  struct place {
    cuda_stream stream;
    [[nodiscard]] cuda_context with(std::span<std::byte> scratch) const {
      return {stream.get(), scratch};
    }
  };
  using buffer = device_buffer;
  using host_side_buffer = pinned_buffer;
  template <class T>
  using vector = std::vector<T, managed_allocator<T>>;

  //! For the operations on a mask of so many elements.
  static std::size_t scratch_bytes(std::int64_t elements) {
    return packed_bitmask::scratch_bytes(elements);
  }
  template <class F>
  static void run(std::size_t scratch, F&& f) {
    cuda_stream const stream;
    device_buffer const memory(scratch);
    if (scratch > 0) {
      detail::check_cuda(cudaMemsetAsync(memory.bytes().data(), 0xcb, scratch, stream.get()),
                         "cuda_backend", "cudaMemsetAsync");
    }
    try {
      f(cuda_context{stream.get(), memory.bytes()});
    } catch (...) {
      cudaStreamSynchronize(stream.get());
      throw;
    }
    stream.synchronize();
  }
};

}  // namespace scape::testing
