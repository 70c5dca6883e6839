// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! One thread per rank, from start to the exception that explains a failure.

#include <cstddef>
#include <exception>
#include <functional>
#include <mutex>
#include <thread>
#include <utility>
#include <vector>

#include <scape/detail/comm/threads/thread_group.hpp>
#include <scape/error.hpp>
#include <scape/limits.hpp>

namespace scape::detail {

//! Calls fn(ranks[r]) on thread r; ranks[r] is gone when its thread ends. Calls none, and throws
//! resource_error, unless all threads can be started.
template <class Communicator>
void run_ranks(thread_engine& engine, std::vector<Communicator> ranks,
               std::function<void(Communicator&)> const& fn) {
  std::vector<std::exception_ptr> exceptions(ranks.size());
  std::mutex gate;  // held while the threads start
  std::unique_lock starting(gate);
  bool all_started = false;
  auto const run = [&](std::size_t r) noexcept {
    if (std::lock_guard const passed(gate); !all_started) return;
    auto comm = std::move(ranks[r]);
    int const rank = comm.rank();
    try {
      fn(comm);
    } catch (std::exception const& e) {
      exceptions[r] = std::current_exception();
      engine.fail(rank, e.what(), exceptions[r], dynamic_cast<peer_error const*>(&e) != nullptr);
    } catch (...) {
      exceptions[r] = std::current_exception();
      engine.fail(rank, "not a std::exception", exceptions[r], false);
    }
  };
  std::vector<std::thread> threads;
  try {
    threads = std::vector<std::thread>(ranks.size());
    for (std::size_t r = 0; r < ranks.size(); ++r) threads[r] = std::thread([&run, r] { run(r); });
  } catch (...) {
    starting.unlock();
    for (auto& thread : threads) {
      if (thread.joinable()) thread.join();
    }
    rethrow_as_resource_error("run_threads", engine.size(), "threads");
  }
  all_started = true;
  starting.unlock();
  for (auto& thread : threads) thread.join();

  if (auto const cause = engine.cause()) std::rethrow_exception(cause);
  for (auto const& exception : exceptions) {
    if (exception) std::rethrow_exception(exception);
  }
  if (auto const failure = engine.failure()) {
    throw peer_error("run_threads", failure->message, failure->rank, -1, engine.size());
  }
}

}  // namespace scape::detail
