// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Templated test cases on several ranks that are threads.

#include <chrono>
#include <cstddef>
#include <memory>
#include <span>
#include <utility>

#include <scape/comm/threads.hpp>

#include "backend.hpp"
#include "function_ref.hpp"

namespace scape::testing {

using rank_body = function_ref<thread_communicator&>;

struct thread_backend : host_backend {
  using communicator = thread_communicator;

  //! Whether there may be `size` ranks.
  static bool has_ranks(int) { return true; }

  //! Calls f(communicator&) on every rank and throws what a rank throws. A rank waits for its peers
  //! no longer than the deadline.
  template <class F>
  static void ranks(int size, F const& f,
                    std::chrono::milliseconds deadline = std::chrono::seconds(60)) {
    thread_group group(size, {.deadline = deadline});
    run_threads(group, rank_body([&](thread_communicator& comm) { f(comm); }));
  }
};

//! The same, with a pool of `threads` for each rank.
template <int threads>
struct pooled_backend : thread_backend {
  struct place {
    std::unique_ptr<host_pool> pool = std::make_unique<host_pool>(threads);
    [[nodiscard]] host_context with(std::span<std::byte> scratch) const {
      return {scratch, pool.get()};
    }
  };
  template <class F>
  static void run(std::size_t scratch, F&& f) {
    host_pool pool(threads);
    thread_backend::run(scratch, [&](host_context ctx) {
      ctx.pool = &pool;
      f(std::as_const(ctx));
    });
  }
};

}  // namespace scape::testing
