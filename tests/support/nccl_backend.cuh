// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Templated test cases on several ranks that are GPUs, each driven by a thread.

#include <chrono>

#include <scape/comm/nccl.hpp>

#include "cuda_backend.cuh"
#include "nccl/rank_threads.hpp"

namespace scape::testing {

struct nccl_backend : cuda_backend {
  using communicator = nccl_communicator;

  //! Whether there may be `size` ranks: NCCL wants a device for each. If not, the running case
  //! is reported as skipped for this number of ranks.
  static bool has_ranks(int size) { return has_devices(size); }

  //! Calls f(communicator&) on every rank and throws what the first one throws; is skipped where
  //! there are too few devices. A rank waits for its peers no longer than the deadline.
  template <class F>
  static void ranks(int size, F const& f,
                    std::chrono::milliseconds deadline = std::chrono::seconds(60)) {
    if (!has_ranks(size)) return;
    on_ranks(size, {.deadline = deadline},
             [&](nccl_communicator& comm, cuda_context const&) { f(comm); });
  }
};

}  // namespace scape::testing
