// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The options and limits of a Gloo communicator.

#include <algorithm>
#include <chrono>
#include <optional>
#include <string>

#include <scape/detail/base/environment.hpp>
#include <scape/detail/comm/link/addresses.hpp>
#include <scape/detail/comm/link/trial.hpp>
#include <scape/error.hpp>

namespace scape {

//! The most ranks of a Gloo communicator. Each rank has a thread and a connection for every peer.
inline constexpr int max_gloo_ranks = 1024;

struct gloo_options {
  //! How long a rank waits for the others to do their part of an operation, transfer included.
  std::chrono::milliseconds deadline = std::chrono::seconds(60);
  //! How long the constructor waits for the other ranks to come. Survivors may notice a loss a
  //! whole `deadline` apart, so for a regroup it must be the longer one.
  std::chrono::milliseconds startup_deadline = std::chrono::minutes(10);
  //! The number of TCP connections to each peer, at most 64 and equal on all ranks. With 0, a peer
  //! on another machine gets as many as raise the measured rate.
  int connections = 0;
  //! The job's shared secret, which ranks prove to each other without sending it. It is required
  //! off loopback, and should be long and random. The default is the variable SCAPE_SECRET.
  std::optional<std::string> secret = {};
  //! The job's name. Rank 0 turns away ranks with another. The default is the variable SCAPE_JOB.
  std::optional<std::string> job = {};
  //! Allows unencrypted links to public addresses with a round trip of 5 ms or more. The default is
  //! whether the variable SCAPE_TRUSTED_NETWORK is 1.
  std::optional<bool> trusted_network = {};
};

namespace detail {

//! Returns the options with the environment's defaults filled in. Throws argument_error if one of
//! them is invalid.
[[nodiscard]] inline gloo_options completed(caller who, gloo_options options) {
  for (auto* const timeout : {&options.deadline, &options.startup_deadline}) {
    expect(timeout->count() >= 0, who, "the deadline is negative");
    *timeout = std::min<std::chrono::milliseconds>(*timeout, std::chrono::hours(24 * 365));
  }
  expect(options.connections >= 0 && options.connections <= most_connections, who,
         concat({"connections is ", options.connections, ", expected 0 to ", most_connections}));
  if (!options.secret) options.secret = environment_variable("SCAPE_SECRET");
  if (!options.job) options.job = environment_variable("SCAPE_JOB");
  if (!options.trusted_network) options.trusted_network = is_network_trusted(who);
  return options;
}

}  // namespace detail
}  // namespace scape
