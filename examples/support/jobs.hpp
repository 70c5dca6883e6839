// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Independent runs on a few threads.

#include <atomic>
#include <cstddef>
#include <future>
#include <vector>

namespace support {

//! Calls run(i) for all i < count, `jobs` at a time, and rethrows an exception of theirs.
template <class Run>
void run_jobs(std::size_t count, int jobs, Run const& run) {
  std::atomic<std::size_t> next = 0;
  std::vector<std::future<void>> workers(static_cast<std::size_t>(jobs));
  for (auto& worker : workers) {
    worker = std::async(std::launch::async, [&] {
      for (auto i = next++; i < count; i = next++) run(i);
    });
  }
  for (auto& worker : workers) worker.get();
}

}  // namespace support
