// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Lends a host communicator to the thread that runs a delayed step. Other threads' operations wait
//! until it is returned, so all ranks keep one order of collectives, as they do on a stream.

#include <condition_variable>
#include <mutex>
#include <thread>

#include <scape/config.hpp>
#include <scape/error.hpp>

namespace scape::detail {

class comm_lock {
 public:
  //! Returns once no other thread has borrowed the communicator.
  SCAPE_COLD void await() {
    std::unique_lock lock(mutex_);
    while (borrower_ != std::thread::id() && borrower_ != std::this_thread::get_id())
      returned_.wait(lock);
  }
  //! Lends the communicator to `thread`. A default-constructed id releases the communicator.
  SCAPE_COLD void pass_to(std::thread::id thread) {
    await();
    std::lock_guard const lock(mutex_);
    borrower_ = thread;
    returned_.notify_all();
  }

  //! Returns the communicator's lock, or null if its type has no lock. Throws argument_error if the
  //! communicator cannot be used from a second thread.
  template <class C>
  [[nodiscard]] static comm_lock* of([[maybe_unused]] caller op, C& comm) {
    if constexpr (requires { comm.lender(op); }) {
      return &comm.lender(op);
    } else {
      return nullptr;
    }
  }

 private:
  std::mutex mutex_;
  std::condition_variable returned_;
  std::thread::id borrower_;
};

}  // namespace scape::detail
