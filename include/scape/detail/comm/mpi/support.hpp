// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! MPI's errors, what it says of itself, and a thread that keeps it going.

#include <mpi.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <chrono>
#include <string>
#include <string_view>
#include <thread>

#include <scape/error.hpp>

namespace scape {

using mpi_error = library_error<int>;

namespace detail {

inline std::string mpi_text(int code) {
  std::array<char, MPI_MAX_ERROR_STRING + 1> text{};
  int length = 0;
  MPI_Error_string(code, text.data(), &length);
  return text.data();
}

//! Throws mpi_error "<call>: <text>" unless the call succeeded.
inline void check_mpi(int code, caller who, char const* call) {
  if (code != MPI_SUCCESS) throw mpi_error(who, code, call + (": " + mpi_text(code)));
}

constexpr std::string_view mpi_thread_name(int level) noexcept {
  return level == MPI_THREAD_SINGLE       ? "MPI_THREAD_SINGLE"
         : level == MPI_THREAD_FUNNELED   ? "MPI_THREAD_FUNNELED"
         : level == MPI_THREAD_SERIALIZED ? "MPI_THREAD_SERIALIZED"
                                          : "MPI_THREAD_MULTIPLE";
}

inline bool mpi_initialized() noexcept {
  int initialized = 0;
  MPI_Initialized(&initialized);
  return initialized != 0;
}

inline bool mpi_finalized() noexcept {
  int finalized = 0;
  MPI_Finalized(&finalized);
  return finalized != 0;
}

//! Pauses between two looks at MPI: none at first, then a tenth of the time waited so far, which
//! leaves the core to other ranks.
class mpi_backoff {
 public:
  void operator()() {
    auto const waited = std::chrono::steady_clock::now() - start_;
    if (waited < std::chrono::microseconds(100)) return;
    std::this_thread::sleep_for(
        std::min<std::chrono::nanoseconds>(waited / 10, std::chrono::microseconds(200)));
  }

 private:
  std::chrono::steady_clock::time_point start_ = std::chrono::steady_clock::now();
};

//! Moves messages on while the rank computes: MPI does that in any of its calls, and hardly
//! elsewhere.
class mpi_progress_thread {
 public:
  //! Nobody sends with this tag: a probe that finds something does not look further. The thread
  //! calls after_probe() after each one.
  template <class F>
  mpi_progress_thread(MPI_Comm comm, int unused_tag, F after_probe)
      : thread_([=, this] {
          for (int here = 0; !stopping_;) {
            MPI_Iprobe(MPI_ANY_SOURCE, unused_tag, comm, &here, MPI_STATUS_IGNORE);
            after_probe();
            std::this_thread::sleep_for(std::chrono::microseconds(200));
          }
        }) {}
  mpi_progress_thread(mpi_progress_thread const&) = delete;
  mpi_progress_thread& operator=(mpi_progress_thread const&) = delete;
  ~mpi_progress_thread() {
    stopping_ = true;
    thread_.join();
  }

 private:
  std::atomic<bool> stopping_ = false;
  std::thread thread_;
};

}  // namespace detail
}  // namespace scape
