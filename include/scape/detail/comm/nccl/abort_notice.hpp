// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Tells the ranks of a communicator that live in one process that one of them has aborted. NCCL
//! reports that only over a network.

#include <chrono>
#include <cstdint>
#include <map>
#include <memory>
#include <mutex>

namespace scape::detail {

class abort_notice {
 public:
  //! The same object for all who pass the same name, as long as one of them holds it.
  [[nodiscard]] static std::shared_ptr<abort_notice> of(std::uint64_t communicator) {
    static std::mutex mutex;
    static std::map<std::uint64_t, std::weak_ptr<abort_notice>> all;
    std::lock_guard const lock(mutex);
    std::erase_if(all, [](auto const& entry) { return entry.second.expired(); });
    auto notice = all[communicator].lock();
    if (!notice) all[communicator] = notice = std::make_shared<abort_notice>();
    return notice;
  }

  void post(int rank) {
    std::lock_guard const lock(mutex_);
    if (rank_ >= 0) return;
    rank_ = rank;
    posted_ = clock::now();
  }
  //! The first rank that has aborted, or -1. It shows a second late, so that the others can finish
  //! what that rank had completed, and report errors of their own.
  [[nodiscard]] int aborted_rank() {
    std::lock_guard const lock(mutex_);
    return rank_ >= 0 && clock::now() - posted_ > std::chrono::seconds(1) ? rank_ : -1;
  }

 private:
  using clock = std::chrono::steady_clock;

  std::mutex mutex_;
  int rank_ = -1;
  clock::time_point posted_;
};

}  // namespace scape::detail
