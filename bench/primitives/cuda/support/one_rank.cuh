// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A communicator of one rank on a stream, which has nobody to talk to.

#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/context/cuda.hpp>

namespace scape::bench {

class one_rank {
 public:
  using context_type = cuda_context;
  struct handle_type {
    void wait(cuda_context const&) const noexcept {}
  };

  [[nodiscard]] int rank() const noexcept { return 0; }
  [[nodiscard]] int size() const noexcept { return 1; }
  handle_type all_gather(cuda_context const&, std::span<std::byte const>, std::span<std::byte>,
                         std::span<std::int64_t const>) const noexcept {
    return {};
  }
  handle_type exchange(cuda_context const&, std::span<std::byte const>,
                       std::span<std::int64_t const>, std::span<std::byte>,
                       std::span<std::int64_t const>) const noexcept {
    return {};
  }
};

}  // namespace scape::bench
