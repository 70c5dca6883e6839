// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The timeouts of an NCCL communicator, and polling with a timeout.

#include <algorithm>
#include <chrono>
#include <thread>

#include <scape/detail/comm/nccl/options.hpp>
#include <scape/error.hpp>

namespace scape::detail {

//! Validated nccl_options with the defaults filled in.
struct nccl_timeouts {
  using duration = std::chrono::milliseconds;

  explicit nccl_timeouts(nccl_options const& options)
      : steady(checked(options.deadline)),
        startup(checked(options.startup_deadline.value_or(default_startup(steady)))) {}

  duration steady;
  duration startup;

 private:
  static duration checked(duration timeout) {
    expect(timeout.count() >= 0, "nccl_communicator", "the deadline is negative");
    return std::min<duration>(timeout, std::chrono::hours(24 * 365));
  }
  static duration default_startup(duration timeout) {
    if (timeout < nccl_options{}.deadline) return timeout;
    return std::max<duration>(timeout, std::chrono::minutes(10));
  }
};

//! Polls until done() or the timeout, and returns false on timeout. Spins at first, then sleeps.
template <class Done>
bool poll_for(std::chrono::milliseconds timeout, Done const& done) {
  auto const end = std::chrono::steady_clock::now() + timeout;
  for (int spins = 1000; !done();) {
    if (std::chrono::steady_clock::now() >= end) return false;
    if (spins > 0) {
      --spins;
    } else {
      std::this_thread::sleep_for(std::chrono::microseconds(50));
    }
  }
  return true;
}

//! Like poll_for, but the timeout restarts whenever the counter progress() changes. The counter is
//! sampled 16 times per timeout, so short waits never read it.
template <class Done, class Progress>
bool poll_while_progressing(std::chrono::milliseconds timeout, Done const& done,
                            Progress const& progress) {
  if (poll_for(timeout / 16, done)) return true;
  auto seen = progress();
  auto since = std::chrono::steady_clock::now();
  while (!poll_for(timeout / 16, done)) {
    auto const now = std::chrono::steady_clock::now();
    if (auto const current = progress(); current != seen) {
      seen = current;
      since = now;
    } else if (now - since >= timeout) {
      return false;
    }
  }
  return true;
}

}  // namespace scape::detail
