// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Tracks whether NCCL is using a communicator on the calling thread's behalf: during a call, and
//! until the enclosing nccl_group ends. Meanwhile ncclCommGetAsyncError would race with
//! ncclGroupEnd for the communicator's background job, and ncclCommAbort would free a communicator
//! that the group still lists.

#include <atomic>
#include <memory>
#include <vector>

#include <scape/config.hpp>

namespace scape::detail {

//! A flag that is true while NCCL is using a communicator. Ownership is shared, because a group or
//! a shutdown thread may outlive the communicator's engine.
using nccl_usage = std::shared_ptr<std::atomic<bool>>;

//! The nested nccl_groups of the calling thread.
class open_nccl_groups {
 public:
  [[nodiscard]] static bool any() noexcept { return depth() > 0; }
  static void enter() noexcept { ++depth(); }
  static void leave() noexcept {
    if (--depth() > 0) return;
    for (auto const& usage : listed()) *usage = false;
    listed().clear();
  }

  //! Marks a communicator as in use before a call.
  static void acquire(nccl_usage const& usage) {
    if (depth() > 0 && !*usage) listed().push_back(usage);
    *usage = true;
  }
  //! Clears the in-use mark after an NCCL call. Inside a group, the communicator stays marked until
  //! the outermost leave().
  static void release(nccl_usage const& usage) noexcept {
    if (depth() == 0) *usage = false;
  }

 private:
  SCAPE_NOINLINE static int& depth() noexcept {
    thread_local int levels = 0;
    return levels;
  }
  SCAPE_NOINLINE static std::vector<nccl_usage>& listed() noexcept {
    thread_local std::vector<nccl_usage> communicators;
    return communicators;
  }
};

}  // namespace scape::detail
