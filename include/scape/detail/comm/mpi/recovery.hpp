// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Records whether this process has recovered from its MPI failures, which decides how it ends.

#include <mpi.h>

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <mutex>
#include <thread>

namespace scape::detail {

//! Counts the communicators that have failed in this process.
inline std::atomic<std::int64_t> mpi_failures = 0;

//! A process has recovered once a communicator that ran a collective after the latest failure has
//! ended in order.
class mpi_recovery {
 public:
  //! Notes the orderly end of a communicator of `ranks` ranks. `failures` is the value that
  //! mpi_failures had when its last collective started.
  static void note(std::int64_t failures, int ranks, std::chrono::milliseconds timeout) noexcept {
    int world = 0;
    MPI_Comm_size(MPI_COMM_WORLD, &world);
    std::lock_guard const lock(mutex_);
    if (failures < recovered_) return;
    recovered_ = failures;
    timeout_ = timeout;
    if (ranks >= world) recovered_by_all_ = failures;
  }

  [[nodiscard]] static bool is_complete() noexcept {
    std::lock_guard const lock(mutex_);
    return recovered_ == mpi_failures;
  }

  //! Calls MPI_Finalize, which waits for every living process. If a failure has left some of them
  //! behind, they may never come, so a watchdog then ends this process after the timeout.
  static void finalize() noexcept {
    std::unique_lock lock(mutex_);
    bool is_finalized = false;
    std::condition_variable changed;
    std::thread watchdog;
    if (recovered_by_all_ != mpi_failures) {
      watchdog = std::thread([&] {
        std::unique_lock own(mutex_);
        if (changed.wait_for(own, timeout_ + finalize_time, [&] { return is_finalized; })) return;
        std::fputs("scape: MPI_Finalize timed out, waiting for a rank that was lost\n", stderr);
        std::fflush(nullptr);
        std::_Exit(1);
      });
    }
    lock.unlock();
    MPI_Finalize();
    lock.lock();
    is_finalized = true;
    changed.notify_all();
    lock.unlock();
    if (watchdog.joinable()) watchdog.join();
  }

 private:
  //! MPI_Finalize gets this long for its own work.
  static constexpr std::chrono::seconds finalize_time{5};

  static inline std::mutex mutex_;
  static inline std::int64_t recovered_ = 0, recovered_by_all_ = 0;
  static inline std::chrono::milliseconds timeout_{};
};

}  // namespace scape::detail
