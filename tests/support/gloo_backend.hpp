// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Templated test cases on ranks that are threads, and connect through Gloo on loopback.

#include <chrono>
#include <exception>
#include <mutex>
#include <string>
#include <thread>
#include <vector>

#include <scape/comm/gloo.hpp>

#include "backend.hpp"
#include "free_address.hpp"
#include "function_ref.hpp"

namespace scape::testing {

//! Calls f(rank) on `size` threads, and throws what the first one throws.
inline void on_threads(int size, function_ref<int> f) {
  std::exception_ptr first;
  std::mutex mutex;
  std::vector<std::thread> threads;
  threads.reserve(static_cast<std::size_t>(size));
  for (int rank = 0; rank < size; ++rank) {
    threads.emplace_back([&, rank] {
      try {
        f(rank);
      } catch (...) {
        std::lock_guard const lock(mutex);
        if (!first) first = std::current_exception();
      }
    });
  }
  for (auto& each : threads) each.join();
  if (first) std::rethrow_exception(first);
}

//! Long messages are striped over `connections` connections per peer.
template <int connections>
struct striped_gloo_backend : host_backend {
  using communicator = gloo_communicator;

  static bool has_ranks(int) { return true; }

  //! Calls f(communicator&) on every rank, and throws if one throws or the communicator fails.
  template <class F>
  static void ranks(int size, F const& f,
                    std::chrono::milliseconds deadline = std::chrono::seconds(60)) {
    auto const address = free_address();
    on_threads(size, function_ref<int>([&](int rank) {
                 gloo_communicator comm(address, rank, size,
                                        {.deadline = deadline, .connections = connections});
                 try {
                   f(comm);
                 } catch (std::exception const& e) {
                   comm.abort(e.what());
                   throw;
                 }
                 comm.check();
               }));
  }
};
using gloo_backend = striped_gloo_backend<0>;

}  // namespace scape::testing
