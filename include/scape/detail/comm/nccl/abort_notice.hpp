// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Notifies a communicator's ranks within one process that one of them has aborted. NCCL itself
//! reports an abort only to peers that are connected over a network.

#include <chrono>
#include <cstdint>
#include <map>
#include <memory>
#include <mutex>

namespace scape::detail {

class abort_notice {
 public:
  //! Returns the notice for a communicator's id. All callers with the same id share one object, for
  //! as long as any of them holds it.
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
  //! Returns the first rank that has aborted, or -1. An abort becomes visible only after one
  //! second, so that the other ranks can finish the operations which that rank had completed, and
  //! report their own errors.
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
