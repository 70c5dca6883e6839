// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Ties a host-staged communicator to an NCCL communicator whose kernels run on the same streams.
//!
//! A stuck NCCL kernel keeps a staged message from being written, so the staged side must see the
//! NCCL side's failures, and use its timeout. A failure of the staged side must in turn abort those
//! kernels, because the ranks that they wait for will not come.

#include <chrono>
#include <exception>
#include <functional>
#include <string>
#include <utility>

#include <scape/detail/comm/extensions.hpp>
#include <scape/error.hpp>

namespace scape::detail {

//! Any thread may call its functions. They do nothing once the NCCL communicator is gone.
struct stream_guard {
  //! Throws if the communicator has failed, or after failing it if a wait that has lasted `waited`
  //! exceeds its timeout.
  std::function<void(caller, std::chrono::steady_clock::duration waited)> check_level;
  std::function<void(std::exception_ptr const&)> end_level;
  //! Whether both communicators connect the same ranks, as opposed to a hierarchy's two levels.
  bool is_same_level = false;

  void check(caller who, std::chrono::steady_clock::duration waited) const {
    try {
      check_level(who, waited);
    } catch (...) {
      std::rethrow_exception(as_seen_across(std::current_exception()));
    }
  }
  void end(std::exception_ptr const& failure) const { end_level(as_seen_across(failure)); }

 private:
  [[nodiscard]] std::exception_ptr as_seen_across(std::exception_ptr const& failure) const {
    try {
      if (!is_same_level) std::rethrow_exception(failure);
    } catch (other_level_error const& e) {
      return std::make_exception_ptr(peer_error(e));
    } catch (peer_error const& e) {
      return std::make_exception_ptr(other_level_error(e));
    } catch (...) {  // NOLINT(bugprone-empty-catch): other errors name no rank
    }
    return failure;
  }
};

}  // namespace scape::detail
