// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Keeps a process alive after MPI failures, and records whether it has recovered from them, which
//! decides how it ends.

#include <mpi.h>

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <csignal>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <mutex>
#include <thread>

#include <scape/detail/comm/mpi/support.hpp>

namespace scape::detail {

//! Counts the communicators that have failed in this process.
inline std::atomic<std::int64_t> mpi_failures = 0;

//! Open MPI's TCP transport raises SIGPIPE when it writes to a killed rank, which would end the
//! survivor too. This object catches the signal, unless the program handles it or is the only
//! process. It uses a handler because child processes would inherit SIG_IGN.
class mpi_pipe_guard {
 public:
  mpi_pipe_guard() = default;
  mpi_pipe_guard(mpi_pipe_guard const&) = delete;
  mpi_pipe_guard& operator=(mpi_pipe_guard const&) = delete;
  ~mpi_pipe_guard() { replace(ignore, SIG_DFL); }

  //! MPI must be initialised.
  void start() const noexcept {
    int world = 0;
    MPI_Comm_size(MPI_COMM_WORLD, &world);
    if (world > 1) replace(SIG_DFL, ignore);
  }

 private:
  using handler = void (*)(int);

  static void ignore(int) {}
  static void replace([[maybe_unused]] handler expected, [[maybe_unused]] handler next) noexcept {
#ifdef SIGPIPE
    struct sigaction action = {};
    if (::sigaction(SIGPIPE, nullptr, &action) != 0 || action.sa_handler != expected) return;
    action.sa_handler = next;
    action.sa_flags = SA_RESTART;
    ::sigaction(SIGPIPE, &action, nullptr);
#endif
  }
};

//! A process has recovered once a communicator that ran a collective after the latest failure has
//! ended in order.
class mpi_recovery {
 public:
  //! Notes the orderly end of a communicator of `ranks` ranks. `failures` is the value that
  //! mpi_failures had when its last collective started.
  static void note(std::int64_t failures, int ranks, std::chrono::milliseconds timeout) noexcept {
    int world = 0;
    MPI_Comm_size(MPI_COMM_WORLD, &world);
    std::lock_guard const lock(state_mutex);
    if (failures < recovered) return;
    recovered = failures;
    if (recovered == mpi_failures) was_late = false;
    last_timeout = timeout;
    if (ranks >= world) recovered_by_all = failures;
  }

  //! Notes that other processes have given up waiting for this one, and may go on without it.
  static void note_lateness() noexcept { was_late = true; }
  //! Returns whether that has happened since this process last recovered.
  [[nodiscard]] static bool may_be_left_out() noexcept { return was_late; }

  [[nodiscard]] static bool is_complete() noexcept {
    std::lock_guard const lock(state_mutex);
    return recovered == mpi_failures;
  }

  //! Calls MPI_Finalize, which waits for all processes. If a failure has left some behind, it may
  //! never return, even if they are dead. It then runs under a watchdog, and where possible at the
  //! program's exit, so that a timeout loses neither the program's last work nor its exit code.
  static void finalize() noexcept {
    if (std::unique_lock lock(state_mutex); recovered_by_all == mpi_failures) {
      lock.unlock();
      MPI_Finalize();
      return;
    }
#ifdef __GLIBC__
    if (::on_exit([](int code, void*) { finalize_or_exit(code); }, nullptr) == 0) return;
#endif
    finalize_or_exit(1);
  }

 private:
  //! MPI_Finalize gets this long for its own work.
  static constexpr std::chrono::seconds finalize_time{5};

  static void finalize_or_exit(int code) noexcept {
    if (mpi_finalized()) return;
    std::fflush(nullptr);  // The launcher may end this process once a late one has exited.
    bool is_finalized = false;
    std::condition_variable changed;
    std::thread watchdog([&] {
      std::unique_lock lock(state_mutex);
      if (changed.wait_for(lock, last_timeout + finalize_time, [&] { return is_finalized; }))
        return;
      std::fputs("scape: MPI_Finalize timed out, waiting for a rank that was lost\n", stderr);
      std::fflush(nullptr);
      std::_Exit(code);
    });
    MPI_Finalize();
    {
      std::lock_guard const lock(state_mutex);
      is_finalized = true;
    }
    changed.notify_all();
    watchdog.join();
  }

  static inline std::atomic<bool> was_late = false;
  static inline std::mutex state_mutex;
  static inline std::int64_t recovered = 0, recovered_by_all = 0;
  static inline std::chrono::milliseconds last_timeout{};
};

}  // namespace scape::detail
