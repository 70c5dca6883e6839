// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Implements send and recv for self_communicator. Messages go through a one-rank thread group that
//! exists only while a handle refers to it, so that the communicator itself stays a trivially
//! copyable literal type.

#include <atomic>
#include <cstdint>
#include <memory>
#include <mutex>
#include <utility>
#include <vector>

#include <scape/comm/threads.hpp>

namespace scape::detail {

struct loopback {
  thread_group group{1, {.in_flight = 1}};
  thread_communicator rank = group.communicator(0);

  static std::uint64_t new_id() noexcept {
    static std::atomic<std::uint64_t> last = 0;
    return ++last;
  }

  //! Finds or makes the group of the communicator with this id.
  static std::shared_ptr<loopback> of(std::uint64_t id) {
    static std::mutex mutex;
    static std::vector<std::pair<std::uint64_t, std::weak_ptr<loopback>>> in_use;
    std::lock_guard const lock(mutex);
    std::erase_if(in_use, [](auto const& entry) { return entry.second.expired(); });
    for (auto const& [key, entry] : in_use) {
      if (key != id) continue;
      if (auto found = entry.lock()) return found;
    }
    auto made = std::make_shared<loopback>();
    in_use.emplace_back(id, made);
    return made;
  }
};

//! A pending send or receive of a self_communicator, which keeps the loopback group alive.
struct loopback_message {
  std::shared_ptr<loopback> channel;
  thread_handle handle;
};

}  // namespace scape::detail
